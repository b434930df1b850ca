"""Tests what each kind of visitor can see and do in the console. ``test_browser.py`` tests it in a real browser."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib import metadata

import pytest
from markupsafe import escape

import tauraft
import tauraft.http
from tauraft import hookimpl
from tauraft.console import Block, Change, ConsolePage, Form, Grid, Note, View
from tauraft.console.contributions import pages_of
from tauraft.facade.delegate import Delegate
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.keys import Rank
from tauraft_plugins.locks.cli import in_words
from tauraft_primitives.locks.messages import Acquire
from tests.http.console.visitors import Visitor
from tests.polling import wait_until

NASTY = '<script>alert("1")</script>&'
PATIENCE_S = 30.0


@dataclass(frozen=True, slots=True)
class Count(Command[int], fsm="acme.counter"):
    name: str


class Counter(FSM, name="acme.counter"):
    counts: Table[str, int]
    last: Table[str, int | str | None]

    @applies(Count)
    def count(self, command: Count, context: Context) -> int:
        self.last["name"], self.last["length"], self.last["nothing"] = command.name, len(command.name), None
        self.counts[command.name] = found = self.counts.get(command.name, 0) + 1
        return found


async def show_counts(view: View) -> Sequence[Block]:
    counts = await view.rows("acme_counter_counts", prefix=view.search)
    return [
        Grid(("counter", "value"), [(row["key"], row["value"]) for row in counts], more=counts.more),
        Form("more", "Count", hidden={"name": "visits"}),
    ]


async def more(change: Change) -> str:
    return f"There are {await change.submit(Count(change.form['name']))} now."


def fail(tick: tauraft.Tick) -> None:
    raise ConnectionError("db refused password=1234")


async def show_mistake(view: View) -> Sequence[Block]:
    match view.name:
        case "raises":
            raise KeyError("tell nobody")
        case "exits":
            raise SystemExit("tell nobody")
        case "no blocks":
            return ["tell nobody"]  # type: ignore[list-item]
        case "too short":
            return [Grid(("a", "b"), [("tell nobody",)])]
    return [Note("half a character: \ud800")]


async def mistaken(change: Change) -> str:
    raise KeyError("half done")


class WithPage:
    """A third-party plugin that adds pages to the console."""

    @hookimpl
    def tauraft_fsms(self) -> list[type[FSM]]:
        return [Counter]

    @hookimpl
    def tauraft_console_pages(self) -> list[ConsolePage]:
        return [
            ConsolePage("acme.counter", "Counters", show_counts, {"more": more}),
            ConsolePage("acme.mistakes", "Mistakes", show_mistake, {"mistaken": mistaken}),
        ]


@pytest.fixture(scope="module")
def cluster() -> Iterator[tauraft.Cluster]:
    with tauraft.Cluster("/raft/shown", storage="memory", plugins=[WithPage()], label=NASTY) as cluster:
        cluster.sql("SELECT 1")  # with in-memory storage, history is recorded only from the first SQL query on
        yield cluster


@pytest.fixture(scope="module")
def address(cluster: tauraft.Cluster) -> Iterator[str]:
    with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        yield server.address


@pytest.fixture(scope="module")
def stranger(address: str) -> Visitor:
    return Visitor(address)


@pytest.fixture(scope="module")
def reader(address: str, cluster: tauraft.Cluster) -> Visitor:
    return Visitor(address, cluster)


@pytest.fixture(scope="module")
def operator(address: str, cluster: tauraft.Cluster) -> Visitor:
    return Visitor(address, cluster, is_operator=True)


@pytest.mark.slow
def test_a_reader_sees_names_values_and_errors(reader: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.kv.put("password", b"tell nobody")
    mail = cluster.queue("mail", max_attempts=1)
    mail.put(b"secret letter")
    mail.claim().bury("no such street")
    with cluster.lock("invoice", reason="billing"):
        assert "invoice" in reader.see("locks")
        assert "billing" in reader.see("locks", name="invoice")
    cluster.cron("0 0 1 1 *", name="failing")(fail)
    cluster.schedules.trigger("failing")
    wait_until(lambda: cluster.schedules.history("failing")[0].state == "FAILED", "it has failed", timeout_s=60)
    for page, name, secret in (
        ("queues", "mail", "secret letter"),
        ("queues", "mail", "no such street"),
        ("cron", "failing", "password=1234"),
    ):
        assert secret in reader.see(page, name=name)
    assert "tell nobody" in reader.see("kv")


@pytest.mark.slow
def test_the_overview_names_the_tables_that_use_the_quota(reader: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.kv.put("large", bytes(500_000))
    _, _, section = reader.see("cluster").partition("Size of the state")
    cluster.kv.delete("large")
    assert "automatic" in section and section.index("tauraft.kv") < section.index("tauraft.system")


def test_actions_need_an_operator_and_a_same_origin_request(
    stranger: Visitor, reader: Visitor, operator: Visitor, cluster: tauraft.Cluster
) -> None:
    hold = cluster.lock("precious").acquire()
    actions = {
        "locks/break": {"name": "precious", "reason": "test"},
        "acme.counter/more": {"name": "visits"},
        "cluster/lead": {"peer_id": "x"},
    }
    revision = cluster.status().revision
    for action, form in actions.items():
        assert stranger.do(action, **form)[0] == 401
        status, text = reader.do(action, **form)
        assert (status, "operator" in text) == (403, True)
    assert "<button class=" not in reader.see("locks", name="precious")
    assert cluster.status().revision == revision
    for elsewhere in ("http://elsewhere.example", "null"):
        status, text, _ = operator.ask("POST", "/console/locks/break", actions["locks/break"], Origin=elsewhere)
        assert (status, "another site" in text) == (403, True)
    hold.check()
    status, text, _ = operator.ask(
        "POST", "/console/locks/break", Origin="https://console.example", **{"Sec-Fetch-Site": "same-origin"}
    )
    assert (status, "lacks" in text) == (409, True), "a proxy may change the host"
    status, text = operator.do("locks/break", **actions["locks/break"])
    assert (status, "is broken" in text) == (200, True)
    with pytest.raises(tauraft.LockLost):
        hold.check()


def test_a_refused_action_shows_its_reason_and_an_unknown_one_is_404(operator: Visitor) -> None:
    status, text = operator.do("locks/break", name="precious", reason="")
    assert (status, "a reason is needed" in text) == (409, True)
    status, text = operator.do("locks/break")
    assert (status, "lacks" in text) == (409, True)
    assert operator.do("locks/nonsense")[0] == 404
    assert operator.ask("GET", "/console/nonsense")[0] == 404


def test_a_retry_requeues_one_dead_letter_and_an_outdated_button_does_nothing(
    operator: Visitor, cluster: tauraft.Cluster
) -> None:
    queue, awkward = cluster.queue("retried"), "x" * 300
    for id_ in ("first", awkward):
        queue.put(b"", id=id_)
        queue.claim().bury("no")
    _, revision = re.findall(r'name="revision" value="(\d+)"', operator.see("queues", name="retried"))
    assert operator.do("queues/retry", name="retried", revision=revision)[0] == 200
    assert [item.id for item in queue.dead()] == ["first"]
    queue.claim().bury("again")
    for outdated in (revision, "x", "9" * 30):
        assert operator.do("queues/retry", name="retried", revision=outdated)[0] == 409
    assert queue.stats().dead == 2


def test_names_and_values_are_html_escaped_on_every_page(operator: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.kv.put(NASTY, NASTY.encode())
    queue = cluster.queue(NASTY, max_attempts=1)
    queue.put(NASTY.encode())
    queue.claim().bury(NASTY)
    cluster.submit(Count(NASTY))
    with cluster.lock(NASTY, reason=NASTY), cluster.election(NASTY).campaign(NASTY):
        for page in (
            "cluster",
            "locks",
            "queues",
            "kv",
            "elections",
            "acme.counter",
            "tables",
            "sql",
            "groups",
            "barriers",
            "cron",
        ):
            for name in ("", NASTY):
                for part in ("", "history"):
                    text = operator.see(
                        page, name=name, part=part, search="" if name else NASTY[:3], query="SELECT key FROM kv"
                    )
                    assert "<script>alert" not in text, (page, name, part)


def test_a_plugins_page_action_and_tables_are_served(operator: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.submit(Count("visits"))
    text = operator.see("acme.counter")
    assert ">Counters</a>" in text and ">visits</td>" in text
    assert "now." in operator.do("acme.counter/more", name="visits")[1]
    text = operator.see("tables", name="acme.counter")
    assert "acme_counter_counts" in text
    text = operator.see("tables", name="acme_counter_counts", search="vis")
    assert ">visits</td>" in text
    assert "visits" in operator.see("tables", name="acme_counter_counts", part="history")


def test_a_plugins_page_lists_its_pending_timers(reader: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.kv.put("soon", b"", ttl=600)
    assert "Pending timers" in reader.see("tables", name="tauraft.kv")
    assert ">key/soon</td>" in reader.see("tables", name="tauraft.kv", part="timers")
    assert "No timer is set." in reader.see("tables", name="acme.counter", part="timers")
    cluster.kv.delete("soon")


def test_the_tables_of_a_plugin_come_before_the_bundled_ones(reader: Visitor, cluster: tauraft.Cluster) -> None:
    assert cluster.tables()[0].fsm == "acme.counter"
    text = reader.see("tables")
    assert text.index("acme_counter_last") < text.index("tauraft_")


def test_the_overview_names_the_leader_by_its_label_and_shows_its_health(reader: Visitor) -> None:
    text = reader.see("cluster")
    assert (
        f'<span id="stand"><span class="badge good">{escape(NASTY)} on ' in text
        and '<span class="badge good">healthy</span>' in text
    )


def test_a_queue_shows_the_limit_of_attempts_that_is_in_effect(reader: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.queue("by default").put(b"x")
    assert "<dt>max attempts</dt><dd>20</dd>" in reader.see("queues", name="by default")


def test_the_reason_for_a_run_is_not_shown_as_its_error(reader: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.cron("0 3 * * *", name="by hand")(lambda tick: None)
    wait_until(lambda: "by hand" in reader.see("cron"), "the job is declared", timeout_s=60)
    cluster.schedules.trigger("by hand")
    assert '<td data-label="reason">triggered</td><td data-label="error"></td>' in reader.see("cron", name="by hand")


def test_an_exception_in_a_page_is_shown_and_logged(
    reader: Visitor, operator: Visitor, caplog: pytest.LogCaptureFixture
) -> None:
    for number, name in enumerate(("raises", "exits", "no%20blocks", "too%20short"), 1):
        status, text, _ = reader.ask("GET", f"/console/acme.mistakes?name={name}")
        assert (status, "The page Mistakes failed" in text, "</nav>" in text) == (500, True, True)
        assert len([one for one in caplog.records if one.exc_info]) == number
    assert "KeyError: &#39;tell nobody&#39;" in reader.ask("GET", "/console/acme.mistakes?name=raises")[1]
    assert "half a character: ?" in reader.see("acme.mistakes")
    status, text = operator.do("acme.mistakes/mistaken")
    assert (status, "KeyError: &#39;half done&#39;" in text) == (500, True)


def test_an_invalid_sql_query_stays_in_the_form_with_its_error(reader: Visitor) -> None:
    text = reader.see("sql", query="SELECT what FROM kv")
    assert "SELECT what FROM kv</textarea>" in text and "Binder Error" in text


def test_a_table_page_shows_the_same_values_live_and_from_history(operator: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.submit(Count("x1"))
    then = str(time.time() + 1)
    now, past = (operator.see("tables", name="acme_counter_last", at=at) for at in ("", then))
    for text in (now, past):
        assert ">x1</td>" in text and ">2</td>" in text and '"none">none</span>' in text


@pytest.mark.parametrize("at", ["0001-01-01T00:00:00%2B14:00", "9999-12-31T23:59:59-14:00", "9" * 400])
def test_an_out_of_range_time_is_refused(operator: Visitor, at: str) -> None:
    status, text, _ = operator.ask("GET", f"/console/kv?at={at}")
    assert (status, "is not a valid date and time" in text) == (503, True)


@pytest.mark.slow
def test_pages_can_show_the_state_at_a_past_time(operator: Visitor, cluster: tauraft.Cluster) -> None:
    cluster.kv.put("colour", b"red")
    with cluster.lock("of-old", reason="once"):
        time.sleep(0.05)
        then = str(cluster.sql("SELECT epoch(max(at)) FROM history")[0][0])
    cluster.kv.put("colour", b"blue")
    text = operator.see("kv", at=then, search="col")
    assert ">red</code>" in text and '<form class="moment"' in text
    assert "of-old" in operator.see("locks", at=then) and "of-old" not in operator.see("locks")
    text = operator.see("locks", name="of-old", part="history")
    assert "once" in text and "<rect" in text
    for page in ("cluster", "queues", "elections", "groups", "barriers", "cron", "tables"):
        operator.see(page, at=then)
    assert operator.ask("GET", "/console/kv?at=yesterday")[0] == 503


@pytest.mark.slow
def test_pagination_lists_all_keys_in_the_present_and_the_past(operator: Visitor, cluster: tauraft.Cluster) -> None:
    for number in range(120):
        cluster.kv.put(f"page/{number:03}", b"")
    for at in ("", str(time.time() + 1)):
        path, keys = f"/console/kv?search=page%2F&at={at}", 0
        while path:
            text = operator.ask("GET", path)[1]
            keys += text.count(">page/")
            path = (
                text.partition('rel="next"')[0].rpartition('<a href="')[2].partition('"')[0].replace("&amp;", "&")
                if 'rel="next"' in text
                else ""
            )
        assert keys == 120


def test_a_guessed_sign_in_code_is_refused_and_signing_out_ends_access(address: str, cluster: tauraft.Cluster) -> None:
    stranger = Visitor(address)
    assert stranger.ask("POST", "/console/enter", {"code": "guessed"})[0] == 403
    visitor = Visitor(address, cluster)
    visitor.see("kv")
    assert visitor.ask("POST", "/console/leave")[0] == 303
    assert visitor.ask("GET", "/console/kv")[0] == 401


def test_a_second_page_with_the_same_name_is_refused() -> None:
    errors: list[tauraft.TauraftError] = []
    assert {"acme.counter", "locks"} <= pages_of([WithPage(), WithPage()], errors.append).keys()
    assert "adds the page 'acme.counter', but that name is taken" in str(errors[0])


def install_what_cannot_be_imported(monkeypatch: pytest.MonkeyPatch) -> None:
    points = [*metadata.entry_points(group="tauraft"), metadata.EntryPoint("acme", "acme_not_on_the_path", "tauraft")]
    monkeypatch.setattr(metadata, "entry_points", lambda group: points)


def test_a_running_console_ignores_a_broken_plugin_that_is_installed_later(
    cluster: tauraft.Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        install_what_cannot_be_imported(monkeypatch)
        assert "Counters" in Visitor(server.address, cluster).see("locks")


def test_a_plugin_that_cannot_be_loaded_is_logged_and_other_pages_still_work(
    cluster: tauraft.Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    install_what_cannot_be_imported(monkeypatch)
    with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        assert "Counters" in Visitor(server.address, cluster).see("locks")
    assert "acme_not_on_the_path" in caplog.text


@pytest.mark.slow
def test_an_operator_sees_the_delay_of_a_lock_and_ends_it(operator: Visitor, cluster: tauraft.Cluster) -> None:
    async def lose() -> None:
        holder = Delegate(cluster, "gone", Rank.CLIENT)
        session = (await holder.open_session()).credential
        await holder.submit(Acquire("delayed", lock_delay=600), session=session)
        await holder.close_session(session)

    asyncio.run(lose())
    assert "is in its lock_delay until" in in_words(cluster.lock("delayed").info())
    assert "In their lock_delay" in operator.see("locks")
    assert "End the delay" in operator.see("locks", name="delayed")
    assert "The delay is over" in operator.do("locks/break", name="delayed", token="0", reason="it is gone")[1]
    assert cluster.lock("delayed").info().delayed_until is None


@pytest.mark.slow
@pytest.mark.parametrize("padding", [0, 20_000], ids=["escaped", "base64"])
def test_the_history_shows_accented_text_as_text(reader: Visitor, cluster: tauraft.Cluster, padding: int) -> None:
    title = f"Menu {padding} of the café"
    cluster.kv.put("title", title + "\n" * padding)
    cluster.kv.put("title", 'it\'s "closed"')
    cluster.kv.delete("title")
    cluster.sql("SELECT 1")  # waits until the history has these changes
    for page, name, last in (("kv", "title", "deleted"), ("tables", "tauraft_kv_kv", "removed")):
        shown = reader.see(page, name=name, part="history")
        assert shown.index(last) < shown.index("closed") < shown.index(title)
