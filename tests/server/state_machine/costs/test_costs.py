"""Tests that a command costs what it touches: the same beside a few bystanders as beside ten times as many.

The cost is counted in visited rows and executed lines, so it does not depend on timing. A loop inside a built-in function
counts only if it iterates over a table through the table's own methods.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import pytest

from tauraft.fsm import Message
from tauraft.protocol import delegation, system
from tauraft_primitives.cron import messages as cron
from tests.server.state_machine.costs.bystanders import World
from tests.server.state_machine.costs.meter import BUNDLED, Cost
from tests.server.state_machine.costs.stories import STORIES

pytestmark = pytest.mark.untimed

STORIES_FILE: Final = "tests/server/state_machine/costs/stories.py"
FEW: Final = 4
MANY: Final = 10 * FEW
# Periodic work, such as reporting progress, falls on different steps. One line for every other bystander exceeds this.
SLACK_LINES: Final = (MANY - FEW) // 2 - 1

UNMEASURED: Final[dict[type[Message], str]] = {
    system.SetWall: "It concerns every timer of the wall clock.",
    **dict.fromkeys(
        (system.Activate, system.Describe, system.TryVersion, system.VersionTried, system.Retire),
        "It is part of replacing a plugin, which checks every session and timer for work in flight.",
    ),
    **dict.fromkeys(
        (system.BeginMigration, system.ContinueMigration, system.AbandonUpgrade), "It does a part of what Activate did."
    ),
    system.MoveTimers: "It reads a fixed number of timers, once, when the level rises.",
    system.Dissolve: "It ends the cluster.",
    system.RunDeferred: "It runs one of the measured commands later.",
    **dict.fromkeys((system.Deferred, delegation.Attempt), "It is only stored in a ticket."),
    **dict.fromkeys(
        (delegation.AskFor, delegation.AuthorizeFor, delegation.CheckToken), "A service answers it, not the machine."
    ),
    cron.FollowZones: "It walks through all jobs in batches, whose size test_zone_updates.py checks.",
}


class Played(NamedTuple):
    world: World
    costs: dict[str, list[Cost]]  # by story


def play(bystanders: int, *, is_measured: bool = True) -> Played:
    world, costs = World(bystanders), dict[str, list[Cost]]()
    world.handled.clear()
    for story in STORIES:
        world.costs = costs.setdefault(story.__name__, []) if is_measured else None
        story(world)
    return Played(world, costs)


@pytest.fixture(scope="module")
def unmeasured() -> Played:
    return play(FEW, is_measured=False)


@pytest.mark.slow
@pytest.mark.usefixtures("unmeasured")  # the first use of each type builds its codec
def test_the_cost_of_a_step_does_not_grow_with_unrelated_state() -> None:
    """Covers: SAFETY 79."""
    few, many = play(FEW), play(MANY)
    changed = [
        f"{story}, step {number}, {small.what}: {small.rows} rows and {small.lines} lines become {large.rows} and "
        f"{large.lines}"
        for story, costs in few.costs.items()
        for number, (small, large) in enumerate(zip(costs, many.costs[story], strict=True), 1)
        # A cost that falls is reported too, because it could hide one that grows.
        if small.rows != large.rows or abs(small.lines - large.lines) > SLACK_LINES
    ]
    assert not changed, "\n".join(changed)


def test_every_command_query_and_timer_is_measured(unmeasured: Played) -> None:
    kinds = [*system.MESSAGES, *delegation.MESSAGES, *(kind for fsm in BUNDLED for kind in fsm.messages())]
    missing = {kind for kind in kinds if (kind.fsm, kind.tag) not in unmeasured.world.handled}
    unused = sorted(f"{kind.fsm}/{kind.tag}" for kind in missing - UNMEASURED.keys())
    assert not unused, f"send {', '.join(unused)} in a story of {STORIES_FILE}, which measures what each message costs"
    assert missing == UNMEASURED.keys(), "remove from UNMEASURED the messages that a story now sends"


def test_every_withdrawal_is_measured(unmeasured: Played) -> None:
    kinds = {(kind.fsm, kind.tag) for fsm in BUNDLED for kind in fsm.messages() if fsm.withdraw_handler(kind)}
    assert kinds - unmeasured.world.withdrawn == set(), f"withdraw each new command in a story of {STORIES_FILE}"


def test_the_bystanders_fill_every_table() -> None:
    tables = [table for fsm in World(FEW).machine.active_fsms() for table in fsm.tables()]
    unfilled = {table.name for table in tables if len(table) < FEW}
    # The query ``WhereServed`` returns all rows of the first table, so none would be a bystander. The second is empty
    # except while jobs move to new rules of their time zones. The others have one row.
    assert unfilled == {
        "tauraft.console/serving",
        "tauraft.cron/old_zones",
        "tauraft.locks/broken_indexed",
        "tauraft.cron/burst",
        "tauraft.cron/zone_survey",
    }, "fill each new table in bystanders.py"
