"""Tests that the digest of the whole state covers the answers that a retry would get (SAFETY 99)."""

from tauraft.node.evidence_file import whole_digest
from tauraft.protocol import AnswerKind
from tauraft.server.state_machine import Machine, Registry, levels
from tauraft.server.state_machine.sessions.request_ledger import Request
from tauraft.server.state_machine.sessions.store import Session, StoredAnswer


def digests_after(store, drop):
    """Return how many digests two machines have after storing different answers, and after dropping them."""
    stored, dropped = set(), set()
    for answer in b"old", b"new":
        machine = Machine(Registry([]))
        machine.sessions.add(Session(1, b"", b"", 1, 1, "peer", "host", 1, None))
        whole_digest(machine)  # the session's hash is now cached
        store(machine, answer)
        stored.add(whole_digest(machine))
        drop(machine)
        dropped.add(whole_digest(machine))
    return len(stored), len(dropped)


def test_an_answer_in_a_session_counts_until_it_is_acknowledged():
    def store(machine, answer):
        machine.sessions.to_change(1).answer(1, StoredAnswer(AnswerKind.VALUE, answer, b"", 1, None))

    assert digests_after(store, lambda machine: machine.sessions.to_change(1).acknowledge(2)) == (2, 1)


def test_an_answer_under_a_request_id_counts_until_it_is_removed():
    def store(machine, answer):
        machine.state.requests.add(
            Request(b"id", b"", 1), 0, AnswerKind.VALUE, answer, None, 1 << 30, levels.LOGS_RECEIPTS
        )

    assert digests_after(store, lambda machine: machine.state.requests.remove(b"id")) == (2, 1)
