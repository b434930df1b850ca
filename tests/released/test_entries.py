"""Tests that the log of each release produces the same states and results with the current code. Covers: SAFETY 27."""

from __future__ import annotations

from pathlib import Path

import pytest

from tauraft import errors
from tauraft.protocol import AnswerKind
from tauraft.protocol.order import TOO_EARLY
from tauraft.server.state_machine.batch import Receipt, decode_batch
from tauraft.server.state_machine.upgrades.activation import DIFFERS
from tests.released.entries import new_machine, play, read
from tests.released.releases import DATA_IN_SOAK, LEVELS

pytestmark = pytest.mark.untimed

RELEASES = sorted(path.parent.name for path in Path(__file__).parent.glob("*/entries.gz"))
# The commands, error codes and parts of entries that a level added. The log of the release with that level has them.
ADDED = {
    3: {
        "Rest", "EndRest", "RunFor", "OpenFor", "KeepAliveFor", "CloseFor", "SetQuota", "AdaptQuota", "ReportMemory",
        "Describe", "ForgetMember", "quota-exceeded", "detached-session-gone", "detached-wait-timed-out",
        "request-id-reused",
    },
    4: {
        "NoteAbsence", "RevokeSession", "EvictHistory", "TryVersion", "Relabel", "EndDelay", "AckMany", "Supervise",
        "AwaitCancel", "Stopped", "AwaitFailure", "Reported", "job-changed",
    },
    5: {
        "BeginMigration", "ContinueMigration", "AbandonUpgrade", "RenewAll", "Connect", "CloseSession", "Update", "Defer",
        "Report", "zookeeper-session-expired", "zookeeper-session-moved", "too early",
    },
    6: {"EndDeadSession", "MoveDeadline", "receipts"},
    7: {"CatchUp"},
    8: {
        "Increment", "CancelItem", "UpdateZones", "ProlongHoldOff", "ShortenHoldOff", "dead-letter", "no-result",
        "is_plain", "effects", "stopped_ns", "more_timers",
    },
}  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(
    "release",
    [
        pytest.param(one, marks=pytest.mark.soak if one in DATA_IN_SOAK else pytest.mark.dependency_internals)
        for one in RELEASES
    ],
)
def test_each_entry_produces_the_same_state_as_in_the_released_version(release: str) -> None:
    """If this fails, members that run the release would compute a different state from the entry.

    To fix it, make the new behaviour depend on the cluster level.
    """
    entries, digests = read(str(Path(__file__).parent / release / "entries.gz"))
    machine = new_machine()
    reached: set[str] = set()
    made: dict[int, Receipt] = {}
    machine.receipts.on_made = lambda receipt: made.update({receipt[0]: receipt})
    for data, (found, outcomes), expected in zip(entries, play(machine, entries), digests, strict=True):
        batch = decode_batch(data)
        commands = [machine.registry.decode(payload) for _, _, _, _, payload, *_ in batch.items]
        where = f"entry {machine.applied_index} of {release}"
        assert found.state == expected.state, f"{where} produces another state: {commands}"
        if expected.results:
            assert found.results == expected.results, f"{where} produces other answers or checkpoints: {commands}"
        assert machine.conversion.objection != DIFFERS, f"{where} expects other converted rows: {commands}"
        for receipt in batch.receipts:
            assert made.pop(receipt[0], None) == receipt, f"entry {receipt[0]} of {release} produces another receipt"
            reached.add("receipts")
        reached |= {part for part in ("is_plain", "effects", "stopped_ns", "more_timers") if getattr(batch, part)}
        reached |= {command.tag for command in commands}
        failures = [outcome.data for outcome in outcomes if outcome.kind is AnswerKind.ERROR]
        reached |= {one.decode() if one == TOO_EARLY else errors.decode(one).code for one in failures}
    assert ADDED.get(LEVELS[release], set()) - reached == set()
    assert machine.state.revision > len(entries)
    assert machine.state.level == LEVELS[release]
