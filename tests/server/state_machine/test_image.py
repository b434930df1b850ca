"""Tests that a snapshot shows the state at its own index, and that loading one leaves nothing of the old state."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tauraft.core import SnapshotMeta
from tauraft.errors import Suspended
from tauraft.protocol.operators import ListSessions, RevokeSession
from tauraft.protocol.system import EndRest, KeepAlive, Open, Rest, Retire
from tauraft.server.state_machine.sessions.session_runner import MAX_WAITS_ENDED
from tests.primitives.harness import SECOND_NS, Harness, SessionOf
from tests.server.state_machine.desk_plugin import DESK, Desk, Leave, Lines, Note, Take
from tests.server.state_machine.sessions.delegated_callers import Caller


class Scene:
    """A replica with a session in each state."""

    def __init__(self) -> None:
        replica = self.replica = Harness(Desk)
        self.holder, self.waiter, self.gateway, self.resting, revoked = (replica.open(ttl_s=10) for _ in range(5))
        self.grant, self.wait = self.holder.run(Take()), self.waiter.run(Take())
        self.caller = Caller.open(self.gateway)
        self.attempt = self.caller.run(self.gateway, Take(), "id", wait_s=5)
        for _ in range(MAX_WAITS_ENDED + 1):
            revoked.run(Take())
        self.holder.run(RevokeSession(revoked.id))
        replica.system(Rest("member", ((self.resting.id, 1, replica.machine.state.revision),)))
        replica.now_ns += 1


LATER: dict[str, Callable[[Scene], object]] = {
    "commands": lambda s: [s.holder.run(Note(text)) for text in "ab"],
    "an acknowledgement": lambda s: s.holder.learn(),
    "grants": lambda s: [s.holder.run(Leave()) for _ in range(2)],
    "a withdrawn grant": lambda s: s.holder.withdraw(s.grant),
    "a withdrawn wait": lambda s: s.waiter.withdraw(s.wait),
    "a withdrawn attempt": lambda s: s.gateway.withdraw(s.attempt),
    "a retry": lambda s: s.caller.run(s.holder, Take(), "id", wait_s=5),
    "a keepalive": lambda s: s.replica.system(KeepAlive(((s.holder.id, 1),))),
    "a caller's keepalive": lambda s: s.caller.keep_alive(s.gateway),
    "the end of a rest": lambda s: s.replica.system(EndRest(((s.resting.id, 1, 0),))),
    "a revocation": lambda s: s.holder.run(RevokeSession(s.waiter.id)),
    "a new session": lambda s: s.replica.open(),
    "a close": lambda s: s.caller.close(s.holder),
    "timers": lambda s: s.replica.advance(10),
    "a retirement": lambda s: s.replica.system(Retire(DESK)),
}


def rows_of(replica: Harness, meanwhile: Callable[[], object] = lambda: None) -> list[tuple[str, bytes, bytes]]:
    view = replica.machine.freeze()
    meanwhile()
    rows = [row for piece in view.slices(100) for row in piece]
    view.close()
    return rows


def load(replica: Harness, source: Harness) -> None:
    view = source.machine.freeze()
    view.close()
    replica.machine.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, rows_of(source))


@pytest.mark.parametrize("later", LATER)
def test_a_snapshot_shows_nothing_of_the_entries_that_are_applied_while_it_is_read(later: str) -> None:
    scene = Scene()
    before = sorted(rows_of(scene.replica))
    assert sorted(rows_of(scene.replica, lambda: LATER[later](scene))) == before
    assert sorted(rows_of(scene.replica)) != before


@pytest.mark.parametrize("discards_first", [False, True])
def test_a_used_replica_that_loads_a_snapshot_continues_like_its_source(discards_first: bool) -> None:
    source, used = Harness(Desk), Scene().replica
    opening = Open(b"nonce", b"", SECOND_NS, "peer", "host", 1, None, "presence")
    used.system(opening)
    Caller().run(used.open(), Note("old"), "request")
    if discards_first:
        used.machine.discard_rows()
        with pytest.raises(Suspended):
            used.machine.must_have_rows()
    generation = used.machine.generation
    load(used, source)
    assert used.machine.generation != generation
    assert used.machine.receipts.to_log() == []
    assert used.machine.sessions.presences("peer") == {}
    assert used.machine.sessions.of_place("peer", "host") == 0
    source.now_ns = used.now_ns
    for replica in (source, used):
        replica.system(opening)
        (gateway,) = replica.query(ListSessions(0, 10)).sessions
        Caller().run(SessionOf(replica, gateway.id), Note("new"), "request")
        assert replica.query(Lines()) == ("new",)
    assert sorted(rows_of(used)) == sorted(rows_of(source))


def test_a_replica_that_has_loaded_a_snapshot_reports_only_checkpoints_that_its_source_has() -> None:
    source, loaded = Harness(Desk), Harness(Desk)
    source.open().run(Note("the next checkpoint covers this answer, which the snapshot lacks"))
    load(loaded, source)

    def next_checkpoint(replica: Harness) -> tuple[int, bytes]:
        replica.advance(1)
        return replica.machine.answers.checkpoints.answer(0)

    assert next_checkpoint(loaded) in (next_checkpoint(source), (0, b""))
    assert next_checkpoint(loaded) == next_checkpoint(source) != (0, b"")
