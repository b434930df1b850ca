"""Tests ``CheckHold``, which makes a transaction conditional on a hold of any kind."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from tauraft.errors import InvalidArgument, NotHolder
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.fsm.holds import IssuesTokens
from tauraft.protocol.system import Resume, Suspend, Transaction
from tauraft.server.state_machine import Registry, levels
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import Locks
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_plugins.semaphores.fsm import Semaphores
from tauraft_primitives.fencing.messages import CheckHold
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire, Grant, Release
from tauraft_primitives.rwlocks.messages import AcquireRw, ReleaseRw
from tauraft_primitives.semaphores.messages import AcquirePermits, ReleasePermits
from tests.primitives.harness import Harness


@pytest.mark.parametrize(
    ("take", "give_back"),
    [
        (Acquire("x"), Release),
        (AcquirePermits("x", 2), ReleasePermits),
        (AcquireRw("x", "read"), ReleaseRw),
        (AcquireRw("x", "write"), ReleaseRw),
    ],
)
def test_a_fenced_write_succeeds_only_while_its_token_is_held(
    take: Command[Grant], give_back: type[Release | ReleasePermits | ReleaseRw]
) -> None:
    replica = Harness(KeyValue, *HOLDERS, Fencing)
    alice, bob = replica.open(), replica.open()
    token = alice.run(take).value.token
    encode = replica.registry.encode
    write = Transaction((encode(CheckHold(token)), encode(Put("k", b"v"))))
    assert bob.run(write).value
    alice.run(give_back("x", token))
    with pytest.raises(NotHolder):
        _ = bob.run(Transaction((encode(Put("k", b"stale")), encode(CheckHold(token))))).value
    found = replica.query(Get("k"))
    assert found is not None and found.value == b"v"


def test_check_hold_works_when_only_the_locks_plugin_is_active() -> None:
    replica = Harness(Locks, Fencing)
    alice = replica.open()
    token = alice.run(Acquire("x")).value.token
    assert alice.run(CheckHold(token)).value is None
    with pytest.raises(NotHolder):
        _ = alice.run(CheckHold(token + 1)).value


def test_all_bundled_holders_implement_issues_tokens() -> None:
    assert set(HOLDERS) >= {Locks, Semaphores, RwLocks}
    assert all(issubclass(kind, IssuesTokens) for kind in HOLDERS)


def test_check_hold_requires_a_positive_int_token() -> None:
    with pytest.raises(TypeError):
        CheckHold("7")  # type: ignore[arg-type]
    with pytest.raises(InvalidArgument):
        CheckHold(0)


# ---- tokens of third-party plugins ----


@dataclass(frozen=True, slots=True)
class Book(Command[int], fsm="acme.seats"):
    pass


@dataclass(frozen=True, slots=True)
class Cancel(Command[None], fsm="acme.seats"):
    token: int


class SeatHandlers:
    tokens: Table[int, None]

    @applies(Book)
    def book(self, command: Book, context: Context) -> int:
        token = context.new_revision()
        self.tokens[token] = None
        return token

    @applies(Cancel)
    def cancel(self, command: Cancel, context: Context) -> None:
        del self.tokens[command.token]

    def is_held(self, token: int) -> bool:
        return token in self.tokens


class Seats(SeatHandlers, IssuesTokens, FSM, name="acme.seats"):
    pass


class SeatsWithoutTheMixin(SeatHandlers, FSM, name="acme.seats"):
    pass


def is_accepted(replica: Harness, token: int) -> bool:
    try:
        _ = replica.open().run(CheckHold(token)).value
    except NotHolder:
        return False
    return True


def test_the_token_of_a_third_party_plugin_is_accepted_until_its_hold_ends() -> None:
    replica = Harness(Seats, Fencing)
    alice = replica.open()
    token = alice.run(Book()).value
    assert is_accepted(replica, token)
    alice.run(Cancel(token))
    assert not is_accepted(replica, token)


def test_an_older_cluster_level_accepts_only_the_tokens_of_bundled_plugins() -> None:
    replica = Harness(Seats, Fencing, level=levels.FENCES_ANY_PLUGIN - 1)
    alice = replica.open()
    assert not is_accepted(replica, alice.run(Book()).value)
    assert is_accepted(replica, alice.run(Acquire("x")).value.token)


def test_a_method_that_happens_to_be_named_is_held_is_not_asked() -> None:
    replica = Harness(SeatsWithoutTheMixin, Fencing)
    assert not is_accepted(replica, replica.open().run(Book()).value)


def test_replicas_cannot_disagree_about_whether_a_plugin_issues_tokens() -> None:
    assert Registry([Seats]).supported() != Registry([SeatsWithoutTheMixin]).supported()


def test_a_suspended_plugin_vouches_for_no_token() -> None:
    replica = Harness(Seats, Fencing)
    token = replica.open().run(Book()).value
    replica.system(Suspend("acme.seats", 1, "it differs"))
    assert not is_accepted(replica, token)
    replica.system(Resume("acme.seats"))
    assert is_accepted(replica, token)


@pytest.mark.parametrize("mistake", ["raises", "exits", "recurses", "writes"])
def test_a_broken_is_held_is_reported_and_does_not_affect_other_plugins(mistake: str) -> None:
    class Broken(IssuesTokens, FSM, name="acme.broken"):
        asked: Table[int, None]

        def is_held(self, token: int) -> bool:
            if mistake == "writes":
                self.asked[token] = None
                return True
            if mistake == "recurses":
                return self.is_held(token)
            raise SystemExit if mistake == "exits" else KeyError(token)

    replica = Harness(Broken, Fencing)
    token = replica.open().run(Acquire("x")).value.token
    assert is_accepted(replica, token)
    reported: list[object] = []
    replica.machine.diagnostics.on_plugin_error = lambda error, *about: reported.append(error)
    assert not is_accepted(replica, token + 1_000)
    assert len(reported) == 1
    assert not replica.fsm(Broken).asked


def test_a_token_issuer_without_is_held_is_refused_when_it_is_defined() -> None:
    with pytest.raises(TypeError, match="must define is_held"):

        class Forgetful(FSM, IssuesTokens, name="acme.forgetful"):
            pass
