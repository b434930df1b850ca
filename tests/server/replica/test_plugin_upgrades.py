"""A plugin upgrade either takes over the previous version's rows or leaves the state unchanged."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from tauraft.core import Member
from tauraft.fsm import FSM, Table
from tauraft.protocol.system import Activate, TryVersion, VersionTried
from tauraft.server.state_machine.upgrades.trials import Trials
from tauraft.util.names import SYSTEM
from tests.primitives.harness import Harness
from tests.server.replica.tally_versions import NAME, Add, Picky, Seen, Sum, SumWithNote, Tally, Wise


class Forgetful(FSM, name=NAME, version=2):
    """A version that omits the table ``seen`` without declaring it in ``drops``."""

    sums: Table[str, Sum]
    same: Table[str, int]


def upgraded(next_version: type[FSM], *names: str) -> Harness:
    replica = Harness(Tally)
    alice = replica.open()
    for name in names:
        alice.run(Add(name))
    activate(replica, next_version)
    return replica


def activate(replica: Harness, next_version: type[FSM]) -> None:
    replica.registry.add(next_version)
    ((_, version, digest),) = [one for one in replica.registry.supported() if one[1] == 2]
    replica.system(Activate(NAME, version, digest))


def test_an_upgrade_keeps_rows_and_can_read_dropped_tables() -> None:
    replica = upgraded(Wise, "a", "b")
    alice = replica.open()
    assert alice.run(Add("a")).value == 2
    assert replica.query(Seen()) == ("a", "b")
    assert dict(replica.fsm(Wise).sums) == {"a": SumWithNote(2, "noted"), "b": SumWithNote(1)}
    assert replica.machine.system.manifest[NAME].version == 2
    digest = replica.machine.tables.digest()
    replica.restore()
    assert replica.machine.tables.digest() == digest, "a snapshot holds the same"


@pytest.mark.parametrize("next_version", [Forgetful, Picky])
def test_an_upgrade_that_fails_on_activation_is_rolled_back_and_recorded(next_version: type[FSM]) -> None:
    replica = upgraded(next_version, "a", "b")
    twin = Harness(Tally)
    alice, of_twin = replica.open(), twin.open()
    for name in ("a", "b"):
        of_twin.run(Add(name))
    assert alice.run(Add("b")).value == 2
    of_twin.run(Add("b"))
    assert replica.machine.system.manifest[NAME].version == 1
    assert replica.machine.system.trials[NAME].failure == "upgrade() raised an exception"
    for table in Tally.table_hints:
        assert dict(getattr(replica.fsm(Tally), table)) == dict(getattr(twin.fsm(Tally), table))
    assert {fsm for fsm, _ in replica.machine.system.timer_places} == {SYSTEM}, "its timer is undone too"
    replica.restore()
    assert replica.open().run(Add("b")).value == 3


def test_a_result_of_an_earlier_trial_is_ignored() -> None:
    replica = Harness(Tally)
    replica.registry.add(Wise)
    ((_, version, digest),) = [one for one in replica.registry.supported() if one[1] == 2]
    numbers = []
    for _ in range(2):
        replica.system(TryVersion(NAME, version, digest))
        numbers.append(replica.machine.system.trials[NAME].number)
    replica.system(VersionTried(NAME, numbers[0], "a", 1, b"", "late"))
    assert replica.machine.system.trials[NAME].results == ()
    replica.system(VersionTried(NAME, numbers[1], "a", 1, b"state", ""))
    assert len(replica.machine.system.trials[NAME].results) == 1


def test_a_trial_whose_copy_does_not_fit_into_memory_fails_without_stopping_the_replica() -> None:
    async def run_out_of_memory(work: object) -> None:
        raise MemoryError

    replica = Harness(Tally)
    trials = Trials(replica.machine, Member("a", 1), run_out_of_memory)
    replica.registry.add(Wise)
    replica.system(TryVersion(*next(one for one in replica.registry.supported() if one[1] == 2)))

    async def run_the_trial() -> None:
        async with trio.open_nursery() as tasks:
            tasks.start_soon(trials.run)
            await trio.testing.wait_all_tasks_blocked()
            tasks.cancel_scope.cancel()

    trio.run(run_the_trial)
    result = trials.result(NAME, replica.machine.system.trials[NAME].number)
    assert result is not None and result.error == "MemoryError"
