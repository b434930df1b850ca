"""Tests that an outage counts for data, and that no call sees what is overdue while the timers catch up.

Covers: SAFETY 123.
"""

from __future__ import annotations

import pytest

from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.types import Compare, Owner
from tauraft_integrations.windows import Forget, Hit, Look, Seen, Windows
from tauraft_plugins.console.fsm import Console
from tauraft_plugins.cron.fsm import Cron
from tauraft_plugins.kv import fsm as kv_fsm
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.rates.fsm import Rates
from tauraft_primitives.console.messages import Admit, IsAdmitted, hash_of
from tauraft_primitives.kv.messages import (
    CompareAndSet,
    Count,
    Delete,
    DeleteRange,
    DescribeLease,
    Get,
    GetMany,
    GrantLease,
    Increment,
    Items,
    Keys,
    Put,
    PutIf,
    Sizes,
    Transact,
    Write,
    WriteBatch,
)
from tauraft_primitives.once.messages import AskOnce, Begin, Finish, ForgetOnce
from tauraft_primitives.rates.messages import TakeTokens, TryTokens
from tests.primitives.cron.jobs import Runner, declare, states
from tests.primitives.harness import Harness, SessionOf

HOUR_S = 3_600
from_both_levels = pytest.mark.parametrize("level", [7, 8])


def put_keys(session: SessionOf, count: int) -> None:
    """Put ``count`` keys that last a minute, then the key "last" that expires after them, and two that last longer."""
    writes = [Write(f"k{number:05}", b"old", 60.0) for number in range(count)]
    for first in range(0, count, 1_000):
        session.run(WriteBatch(tuple(writes[first : first + 1_000])))
    session.run(WriteBatch((Write("last", b"old", 61.0), Write("m", b"", 3.0 * HOUR_S), Write("z", b""))))


def stopped_with_keys(count: int = 600) -> tuple[Harness, SessionOf]:
    replica = Harness(KeyValue)
    alice = replica.open()
    put_keys(alice, count)
    replica.stop(HOUR_S)
    return replica, alice


@pytest.mark.slow
def test_reads_hide_thousands_of_overdue_keys() -> None:
    replica, _ = stopped_with_keys(5_000)
    assert len(replica.fsm(KeyValue).kv) > 4_000
    assert replica.query(Get("last")) is None
    assert [value is None for value in replica.query(GetMany(("last", "m", "z")))] == [True, False, False]
    assert replica.query(Count()) == 2
    assert list(replica.query(Keys())) == ["m", "z"]
    assert [(one.key, one.expires_in) for one in replica.query(Items())] == [("m", 2 * HOUR_S), ("z", None)]
    assert [one.key for one in replica.query(Sizes())] == ["m", "z"]
    replica.advance(1)
    assert list(replica.fsm(KeyValue).kv) == ["m", "z"]


def test_a_write_creates_an_overdue_key_anew() -> None:
    replica, alice = stopped_with_keys()
    result = alice.run(PutIf("last", b"new", if_absent=True, keep_ttl=True)).value
    assert result.previous is None
    assert len(replica.fsm(KeyValue).kv) > 100
    replica.advance(1)
    entry = replica.query(Get("last"))
    assert entry is not None
    assert (entry.value, entry.version, entry.created_revision, entry.expires_in) == (b"new", 1, result.revision, None)


def test_an_increment_does_not_see_an_overdue_key() -> None:
    replica, alice = stopped_with_keys()
    assert "last" in replica.fsm(KeyValue).kv
    assert alice.run(Increment("last")).value is None


def test_conditions_and_deletions_do_not_see_an_overdue_key() -> None:
    replica, alice = stopped_with_keys()
    assert alice.run(CompareAndSet("last", b"old", b"new")).value is None
    done = alice.run(Transact((Compare("last", "exists", "==", False),), (encode_message(Get("last")),), ())).value
    assert done.succeeded
    assert decode_answer(Get("last"), done.results[0]) is None
    assert alice.run(Delete("last")).value == 0
    assert alice.run(DeleteRange("", None, 1)).value == 1
    assert list(replica.query(Keys())) == ["z"]
    assert "last" in replica.fsm(KeyValue).kv


@pytest.mark.parametrize("listing", [Keys, Sizes])
def test_a_page_ends_after_many_overdue_keys(listing: type[Keys | Sizes], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv_fsm, "MAX_SKIPPED", 400)
    replica, _ = stopped_with_keys()
    first = replica.query(listing())
    assert not first.items
    second = replica.query(listing(cursor=first.cursor))
    assert (len(second.items), second.cursor) == (2, None)


def test_deleting_a_range_waits_behind_many_overdue_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kv_fsm, "MAX_SKIPPED", 100)
    replica, alice = stopped_with_keys()
    reply = alice.run(DeleteRange("", None))
    assert not reply.is_done
    replica.advance(1)
    assert reply.value == 2


def test_a_past_revision_shows_a_key_only_before_its_deadline() -> None:
    replica = Harness(KeyValue)
    put_keys(replica.open(), 200)
    before = replica.machine.state.revision
    replica.stop(HOUR_S)
    after = replica.machine.state.revision
    replica.advance(1)
    assert replica.query(Get("last", before)) is not None
    assert replica.query(Get("last", after)) is None


def test_a_stop_does_not_count_for_a_lease() -> None:
    replica = Harness(KeyValue)
    alice = replica.open()
    lease = alice.run(GrantLease(10)).value
    put_keys(alice, 200)
    alice.run(PutIf("kept", b"", attach=lease.id))
    alice.run(PutIf("short", b"", ttl=100, attach=lease.id))
    replica.stop(HOUR_S)
    info = replica.query(DescribeLease(lease.id))
    assert info is not None
    assert info.keys == 1


@pytest.mark.slow
def test_the_ttls_of_keys_from_level_7_count_a_stop_after_the_rise() -> None:
    replica = Harness(KeyValue, level=7)
    alice = replica.open()
    put_keys(alice, 1_200)
    lease = alice.run(GrantLease(10)).value
    replica.raise_level(8)
    replica.advance(1)
    replica.stop(HOUR_S)
    replica.advance(1)
    assert list(replica.fsm(KeyValue).kv) == ["m", "z"]
    assert replica.query(DescribeLease(lease.id)) is not None


def test_a_key_that_is_put_during_the_backlog_gets_its_whole_ttl() -> None:
    replica, alice = stopped_with_keys()
    alice.run(Put("new", b"", 10))
    replica.advance(9)
    assert replica.query(Get("new")) is not None
    replica.advance(1)
    assert replica.query(Get("new")) is None


def stop_at_level_8(replica: Harness, seconds: float = HOUR_S) -> None:
    if replica.machine.state.level < 8:
        replica.raise_level(8)
    replica.stop(seconds)


@from_both_levels
def test_a_result_of_once_expires_in_a_stop(level: int) -> None:
    replica = Harness(Once, level=level)
    alice = replica.open()
    for name in map(str, range(200)):
        alice.run(Finish(name, alice.run(Begin(name)).value.token, b"result", ttl=60))
    stop_at_level_8(replica)
    assert replica.query(AskOnce("199")).state == "idle"
    assert not alice.run(ForgetOnce("198")).value
    assert alice.run(Begin("199")).value.token
    assert "197" in replica.fsm(Once).runs
    replica.advance(1)
    assert list(replica.fsm(Once).runs) == ["199"]


@from_both_levels
def test_a_bucket_refills_in_a_stop(level: int) -> None:
    replica = Harness(Rates, level=level)
    alice = replica.open()
    for name in map(str, range(150)):
        alice.run(TakeTokens(name, 0.1, 2, 2))
        waiting = alice.run(TakeTokens(name, 0.1, 2))
    stop_at_level_8(replica)
    assert not waiting.is_done
    assert alice.run(TryTokens("149", 0.1, 2)).value
    assert waiting.is_done


@from_both_levels
def test_a_window_ends_in_a_stop(level: int) -> None:
    replica = Harness(Windows, level=level)
    alice = replica.open()
    for key in map(str, range(200)):
        alice.run(Hit(key, "moving", 60))
    stop_at_level_8(replica)
    assert replica.query(Look("199", "moving")) == Seen()
    assert alice.run(Forget("198")).value == 0
    assert alice.run(Hit("199", "moving", 2.0 * HOUR_S, limit=1)).value == 1
    replica.advance(1)
    assert list(replica.fsm(Windows).windows) == [("199", "moving")]


@from_both_levels
def test_a_sign_in_code_expires_in_a_stop(level: int) -> None:
    replica = Harness(Console, level=level)
    replica.open().run(Admit(hash_of("code"), Owner()))
    assert replica.query(IsAdmitted(hash_of("code")))
    stop_at_level_8(replica)
    assert not replica.query(IsAdmitted(hash_of("code")))


@from_both_levels
def test_the_backoff_of_a_job_ends_in_a_stop(level: int) -> None:
    replica = Harness(Cron, level=level)
    declare(replica, retries=1, backoff=5)
    runner = Runner(replica, "job")
    replica.advance(10)
    runner.run("no")
    stop_at_level_8(replica, 6)
    runner.run()
    assert states(replica) == ["OK"]
