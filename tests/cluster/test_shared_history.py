"""Tests that real members answer alike about the past, whatever each of them has recorded (SAFETY 130 and 131)."""

import shutil
import threading

import pytest
import trio

import tauraft
from tauraft.server.administration.past.copying import Copying
from tauraft.server.replica.snapshots import retention
from tests.polling import wait_until

pytestmark = pytest.mark.slow

PRICES = "SELECT value ->> 'value' FROM history WHERE key = 'price' ORDER BY revision"
OWN_PRICES = PRICES.replace("history", "partial_history")
ALL = (("1",), ("2",), ("3",))


@pytest.fixture(autouse=True)
def short_log(monkeypatch):
    monkeypatch.setattr(retention, "KEPT_LOG_BYTES", 0)


def write(member, prices="123"):
    """Write the prices, and compact the log so that a new member is sent a snapshot."""
    revisions = [member.kv.put("price", price) for price in prices]
    for _ in range(2):
        member.kv.put("other", "")
        member.snapshot()
    return revisions


def test_a_member_without_history_answers_through_another(nodes):
    (first,) = nodes.start("a", expect=1)
    then = write(first)[0]
    (late,) = nodes.start("b", history_bytes=0)
    rows = late.sql(PRICES)
    assert (rows.rows, rows.since) == (ALL, 0)
    assert late.sql(PRICES, since=then).rows == ALL[1:]
    assert late.as_of(revision=then).sql("SELECT value FROM kv").rows == ((b"1",),)
    assert late.sql(OWN_PRICES).rows == ()


def test_the_last_member_with_the_history_stays_until_it_has_been_copied(nodes, monkeypatch):
    async def read_when_allowed(copying, arguments):
        while not may_read.is_set():
            await trio.sleep(0.05)
        return await read(copying, arguments)

    read, may_read = Copying.read, threading.Event()
    monkeypatch.setattr(Copying, "read", read_when_allowed)
    (first,) = nodes.start("a", expect=1, on_close="leave")
    write(first)
    (late,) = nodes.start("b")
    wait_until(lambda: "copying its history" in first.can_stop().reason, "the first member is needed")
    wait_until(lambda: [one.is_ready for one in first.members()] == [True, True], "the new one has caught up")
    assert not next(one for one in late.members() if one.peer_id == late.peer_id).is_ready
    assert late.sql(OWN_PRICES).rows == ()
    threading.Timer(1, may_read.set).start()
    first.close()
    assert late.sql(PRICES).rows == ALL


def test_the_horizon_passes_a_gap_only_once_every_member_has_reported(nodes):
    members = nodes.voters("a", "b", "c", expect=3)
    wait_until(lambda: all(one.label for one in members[0].members()), "each has announced its label")
    write(members[0])
    for member in members:
        member.kv.get("price")
        member.snapshot()
    for member in members:
        member.close()
    for folder in list(nodes.directory.rglob("projection")):
        shutil.rmtree(folder)
    first, second = nodes.start("a", "b", expect=3)
    first.kv.put("price", "4")
    with pytest.raises(tauraft.Compacted, match=r"are unavailable: \S+ \(c\)$") as caught:
        first.sql(PRICES)
    assert first.sql(PRICES, since=caught.value.oldest).rows == (("4",),)
    (third,) = nodes.start("c", expect=3)
    third.kv.get("price")
    answers = {(rows.rows, rows.since) for rows in (member.sql(PRICES) for member in (third, first, second))}
    assert [rows for rows, _ in answers] == [(("4",),)]
