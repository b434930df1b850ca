"""Tests how ``View`` reads the present and the past for any plugin's page, and the messages of the bundled pages."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from threading import Thread
from typing import Any

import anyio
import pytest

import tauraft
import tauraft.http
from tauraft.console import Block, ConsolePage, Grid, Reach, View, cut, past as past_module
from tauraft.console.contributions import pages_of
from tauraft.console.frame import moment_of
from tauraft.console.numbers import Numbers
from tauraft.console.page import MOST_CHANGES
from tauraft.types import Sample
from tests.http.console.visitors import Visitor
from tests.polling import wait_until

pytestmark = pytest.mark.slow
IDS = [f"item-{number:02}" for number in range(60)]


async def forgetful(view: View) -> Sequence[Block]:
    rows = await view.rows("tauraft_queues_items", prefix=view.search)
    return [Grid(("item",), [(row["key_1"],) for row in rows])]


class WithPage:
    @tauraft.hookimpl
    def tauraft_console_pages(self) -> list[ConsolePage]:
        return [ConsolePage("acme.forgetful", "Forgetful", forgetful)]


class CountingReach(Reach):
    queries = 0

    async def __call__(self, method: str, /, *arguments: Any, **options: Any) -> Any:
        self.queries += method == "sql"
        return await super().__call__(method, *arguments, **options)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tauraft.Cluster]:
    options = {"data_dir": tmp_path_factory.mktemp("view"), "discovery": [], "expect": 1, "timeout": 60}
    with tauraft.Cluster("/raft/view", plugins=[WithPage()], **options) as cluster:
        for id_ in IDS:
            cluster.queue("mail").put(id_.encode(), id=id_)
            cluster.queue("mail").claim().bury("no")
        for number in range(12):
            cluster.schedules.put(f"job-{number}", "@yearly", run_now=True)
        yield cluster


@pytest.fixture(scope="module")
def operator(cluster: tauraft.Cluster) -> Iterator[Visitor]:
    with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        yield Visitor(server.address, cluster, is_operator=True)


def view_of(cluster: tauraft.Cluster, *, is_past: bool, **parameters: str) -> View:
    cluster.sql("SELECT 1")  # waits until the history has all changes
    return View(parameters, datetime.now(UTC) if is_past else None, True, False, Numbers(), CountingReach(cluster))


@pytest.mark.parametrize("most_kept", [1, 1_000], ids=["large tables", "small tables"])
def test_the_past_gives_the_same_rows_as_the_present(
    cluster: tauraft.Cluster, monkeypatch: pytest.MonkeyPatch, most_kept: int
) -> None:
    async def read(view: View) -> list[Any]:
        await view.preload("tauraft_queues_items", "tauraft_queues_dead", "tauraft_cron_ticks", "tauraft_queues_claims")
        return [
            ticks := await view.rows("tauraft_cron_ticks", prefix="job-1", reverse=True),
            await view.look_up("tauraft_cron_ticks", [(tick["key_0"], tick["key_1"]) for tick in ticks]),
            await view.look_up("tauraft_queues_items", [("mail", IDS[7]), ("mail", "none"), ("mail", IDS[3])]),
            await view.look_up("tauraft_queues_dead", [("mail",), ("other",)], reverse=True),
            await view.look_up("tauraft_queues_contents", [("mail", IDS[0])], longest=4),
            await view.rows("tauraft_queues_claims"),
            [row async for row in view.scan("tauraft_queues_dead")],
            await view.count("tauraft_queues_dead", "tauraft_cron_ticks"),
        ]

    monkeypatch.setattr(past_module, "MOST_KEPT_ROWS", most_kept)
    present = anyio.run(read, view_of(cluster, is_past=False))
    assert present[3][0]["value"] == IDS[-1] and present[4][0]["body"] == "item…".encode()
    assert anyio.run(read, view_of(cluster, is_past=True)) == present


@pytest.mark.parametrize(
    ("page", "name", "most_kept", "most_queries"),
    [("queues", "mail", 1_000, 3), ("queues", "mail", 10, 4), ("cron", "", 1_000, 1), ("cron", "job-1", 1_000, 1)],
)
def test_a_page_of_the_past_needs_few_queries(
    cluster: tauraft.Cluster, monkeypatch: pytest.MonkeyPatch, page: str, name: str, most_kept: int, most_queries: int
) -> None:
    monkeypatch.setattr(past_module, "MOST_KEPT_ROWS", most_kept)
    view = view_of(cluster, is_past=True, name=name)
    blocks = anyio.run(pages_of((), pytest.fail)[page].show, view)
    assert any(isinstance(block, Grid) and block.rows for block in blocks)
    assert view.reach.queries <= most_queries


def test_a_loop_over_the_rows_of_a_small_table_in_the_past_needs_two_queries(cluster: tauraft.Cluster) -> None:
    async def read() -> list[Any]:
        return [(await view.row("tauraft_queues_contents", "mail", id_))["body"].decode() for id_ in IDS]

    view = view_of(cluster, is_past=True)
    assert (anyio.run(read), view.reach.queries) == (IDS, 2)


def test_large_values_can_be_listed_in_the_past_and_as_changes(operator: Visitor, cluster: tauraft.Cluster) -> None:
    for number in range(9):
        cluster.kv.put(f"large/{number}", b"x" * 1_000_000)

    async def read() -> list[int]:
        return [len(await view.rows("tauraft_kv_kv", prefix="large/")) for _ in range(2)]

    view = view_of(cluster, is_past=True)
    assert anyio.run(read) == [9, 9]
    text = operator.see("tables", name="tauraft_kv_kv", part="history")
    assert text.count(">large/") == 3 and "Only the latest 3 changes" in text


def test_a_page_that_offers_no_next_page_says_that_there_are_more_rows(operator: Visitor) -> None:
    note = "<code>tauraft_queues_items</code> has more rows than this page shows"
    assert note in operator.see("acme.forgetful")
    assert "has more rows" not in operator.see("acme.forgetful", search="other") + operator.see("queues", name="mail")


@pytest.mark.parametrize(
    ("value", "shown"), [("abc", "abc"), ("abcd", "abc…"), ("ab€".encode(), "ab…".encode()), (["abcd"], ["abc…"])]
)
def test_a_truncated_value_ends_with_an_ellipsis(value: object, shown: object) -> None:
    assert cut(value, 3) == shown


def test_a_keys_own_page_shows_its_whole_value(operator: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.kv.put("whole", value := "x" * 10_000 + "end")
    assert value in operator.see("kv", name="whole")


def test_a_truncated_history_says_so(operator: Visitor, cluster: tauraft.Cluster) -> None:
    for number in range(MOST_CHANGES + 1):
        cluster.kv.put("often", str(number))
    cluster.sql("SELECT 1")
    assert f"Only the latest {MOST_CHANGES} changes" in operator.see("kv", name="often", part="history")


def test_a_timeline_names_the_command_and_the_sender_of_each_change(
    operator: Visitor, cluster: tauraft.Cluster
) -> None:
    with tauraft.Client("/raft/view", data_dir=cluster.options.data_dir, label="billing") as client:
        client.kv.put("price", b"1")
        client.lock("price").acquire().release()
    cluster.sql("SELECT 1")
    for page, name, commands in (
        ("kv", "price", ["tauraft.kv/Put"]),
        ("tables", "tauraft_kv_kv", ["tauraft.kv/Put"]),
        ("locks", "price", ["tauraft.locks/Release", "tauraft.locks/Acquire"]),
    ):
        text = operator.see(page, name=name, part="history")
        assert re.findall(r'"command">([^<]+)</td><td data-label="sender">billing@', text) == commands


def test_a_history_that_starts_late_says_when_and_still_shows_the_holder() -> None:
    with (
        tauraft.Cluster("/raft/late", storage="memory", timeout=60, session_ttl=600) as cluster,
        tauraft.http.serve(cluster, "127.0.0.1:0") as server,
    ):
        cluster.lock("old", reason="taken early").acquire()
        reader = Visitor(server.address, cluster)
        cluster.sql("SELECT 1")  # with in-memory storage, history is recorded only from the first SQL query on
        cluster.kv.put("first", b"")
        [(start,)] = cluster.sql("SELECT min(at) FROM history")
        text = reader.see("locks", name="old", part="history")
        assert f"The history begins at {start:%Y-%m-%d %H:%M:%S} UTC." in text
        assert "taken early" in text and "still held" in text
        wait_until(lambda: time.time() > start.timestamp() + 1, "a whole second has passed", timeout_s=30)
        assert f'min="{int(start.timestamp()) + 1}"' in reader.see("locks", at=str(time.time()))


def test_a_timeline_starts_after_changes_that_no_member_can_supply(cluster: tauraft.Cluster) -> None:
    class WithGap(Reach):
        async def __call__(self, method: str, /, *arguments: Any, **options: Any) -> Any:
            if "since" not in options:
                raise tauraft.Compacted("history lacks changes", oldest=lost)
            return await super().__call__(method, *arguments, **options)

    lost, kept = (cluster.kv.put("gap", value) for value in "12")
    view = replace(view_of(cluster, is_past=False), reach=WithGap(cluster))
    [(revision, at, *_)], note = anyio.run(view.history, "tauraft_kv_kv", "value", "gap")
    assert (revision, note.text) == (kept, f"The history begins at {at:%Y-%m-%d %H:%M:%S} UTC.")


def test_a_plot_of_the_past_has_no_later_samples() -> None:
    numbers, start = Numbers(), datetime(2026, 1, 1, tzinfo=UTC)
    for number in range(3):
        numbers.take([Sample(name="tauraft_revision", kind="counter", value=number)], start.timestamp() + 10 * number)
    [points] = numbers.until(start + timedelta(seconds=15)).of("tauraft_revision").values()
    assert [value for _, value in points] == [0, 1]


@pytest.mark.parametrize("page", ["locks", "queues", "elections", "groups", "barriers", "cron", "kv", "semaphores"])
def test_a_search_without_a_match_says_so(operator: Visitor, page: str) -> None:
    assert re.findall('class="empty">(Nothing|No |There are no)', operator.see(page, search="zzz")) == ["Nothing"]


def test_a_search_filters_the_waiters_of_locks(operator: Visitor, cluster: tauraft.Cluster) -> None:
    with tauraft.Client("/raft/view", data_dir=cluster.options.data_dir) as client:
        for name in ("apples", "pears"):
            client.lock(name).acquire()
            Thread(target=lambda name=name: cluster.lock(name, reason=f"wants {name}").acquire().release()).start()
        wait_until(lambda: operator.see("locks").count("wants ") == 2, "both are waiting", timeout_s=60)
        assert re.findall(r"wants \w+", operator.see("locks", search="pe")) == ["wants pears"]


def test_a_locks_page_shows_who_broke_it_and_why(operator: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.lock("stuck").acquire()
    operator.do("locks/break", name="stuck", reason="the host burned")
    assert re.search("broken by</dt><dd>alice.*the host burned", operator.see("locks", name="stuck"))


@pytest.mark.parametrize("action", ["queues/redrive", "locks/break"])
def test_an_action_that_did_nothing_is_not_reported_as_a_success(operator: Visitor, action: str) -> None:
    status, text = operator.do(action, name="unused", reason="test")
    assert (status, "nothing was done" in text) == (409, True)


def test_the_result_of_an_action_says_when_it_was_true(operator: Visitor) -> None:
    assert re.search(r"You paused the job\.<br><small>At [\d:]+ UTC", operator.do("cron/pause", name="job-2")[1])


@pytest.mark.parametrize("text", ["2026-01-01T05:26:40 01:00", "2026-01-01 05:26:40.0 0100", "2026-01-01 04:26:40"])
def test_the_plus_of_a_time_zone_may_arrive_as_a_space(text: str) -> None:
    assert moment_of(text) == datetime(2026, 1, 1, 4, 26, 40, tzinfo=UTC)


def test_a_slow_query_does_not_claim_that_nothing_was_applied(cluster: tauraft.Cluster) -> None:
    cluster.sql("SELECT 1")
    with pytest.raises(tauraft.Unavailable) as raised:
        cluster.sql("SELECT sum(hash(range)) FROM range(1000000000000)", timeout=0.3)
    assert "applied" not in str(raised.value)


def test_notes_show_code_without_backticks(operator: Visitor) -> None:
    text = operator.see("sql")
    assert "<code>history</code>" in text and "`" not in text


def test_every_link_from_the_home_page_to_tables_finds_some(operator: Visitor) -> None:
    names = set(re.findall(r'tables\?name=([\w.]+)"', operator.see("cluster")))
    assert "tauraft.queues" in names
    assert [name for name in names if "There is no table" in operator.see("tables", name=name)] == []
