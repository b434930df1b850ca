"""Claims are acknowledged in batches, returned with backoff, and asked for their time (SAFETY 76)."""

from __future__ import annotations

import pytest

from tauraft.limits import READ_LAG_S
from tauraft_plugins.queues import fsm
from tauraft_plugins.queues.fsm import Queues
from tauraft_primitives.queues.messages import AckMany, Bury, Dead, Length, Nack, Peek, TakeItems, TimeLeft
from tests.primitives.harness import Harness, SessionOf
from tests.primitives.queue_commands import put


def new_claim(session: SessionOf, queue: str = "q", visibility: float = 30, **options: str) -> int:
    put(session, "x", queue, **options)
    return session.run(TakeItems(queue, visibility)).value[0].token


def test_a_batch_acknowledges_only_the_current_claims_of_its_queue() -> None:
    replica = Harness(Queues)
    worker = replica.open()
    first, expired, last, foreign = (
        new_claim(worker),
        new_claim(worker, "q", 1),
        new_claim(worker),
        new_claim(worker, "r"),
    )
    replica.advance(2)
    (again,) = replica.open().run(TakeItems("q")).value
    assert worker.run(AckMany("q", (first, expired, foreign, last, first))).value == (expired, foreign)
    assert (replica.query(Length("q")), replica.query(Length("r"))) == (1, 1)
    assert worker.run(AckMany("q", (again.token,))).value == ()


def test_a_batch_hands_the_next_item_of_a_group_to_a_waiter() -> None:
    replica = Harness(Queues)
    worker = replica.open()
    token = new_claim(worker, group="g")
    put(worker, "next", group="g")
    waiting = replica.open().run(TakeItems("q", wait=True))
    worker.run(AckMany("q", (token,)))
    assert waiting.value[0].body == b"next"


def test_the_backoff_doubles_with_each_attempt_up_to_ten_minutes() -> None:
    replica = Harness(Queues)
    worker = replica.open()
    put(worker, id="i")
    for delay in (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600):
        worker.run(Nack(worker.run(TakeItems("q")).value[0].token, backoff=True))
        found = replica.query(Peek("q", "i"))
        assert found and found.info and (found.info.state, found.info.due_in) == ("delayed", delay)
        replica.advance(delay)


def test_the_time_left_allows_for_a_read_that_lags_behind() -> None:
    replica = Harness(Queues)
    worker = replica.open()
    tokens = new_claim(worker), new_claim(worker, "q", 5), new_claim(worker, "r")
    replica.advance(10)
    assert replica.query(TimeLeft("q", tokens)) == (pytest.approx(20 - READ_LAG_S), 0, 0)


def test_a_search_among_dead_letters_continues_where_it_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fsm, "MAX_EXAMINED", 2)
    replica = Harness(Queues)
    worker = replica.open()
    for id_ in ("a1", "a2", "b1", "a3", "b2"):
        worker.run(Bury(new_claim(worker, id=id_), "bad"))
    pages = [replica.query(Dead("q", 10, 0, "b"))]
    while (after := pages[-1].after) is not None:
        pages.append(replica.query(Dead("q", 10, after, "b")))
    assert [[item.id for item in page.items] for page in pages] == [[], ["b1"], ["b2"]]
