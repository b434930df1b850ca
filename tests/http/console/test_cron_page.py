"""Tests what the console shows of cron's schedules and their problems."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from html import unescape

import pytest

import tauraft
import tauraft.http
from tauraft.types import Owner
from tauraft_primitives.cron.messages import Begin, Finish, Limits, Output, Register, Serve
from tests.http.console.visitors import Visitor
from tests.polling import wait_until

YEARLY = "0 0 1 1 *"


@pytest.fixture(scope="module")
def cluster() -> Iterator[tauraft.Cluster]:
    """Run a cluster with 60 schedules of one function, of which ``remind/59`` has failed. ``slow`` is running."""
    with tauraft.Cluster("/raft/cron", storage="memory", timeout=60, session_ttl=600) as cluster:
        cluster.sql("SELECT 1")  # with in-memory storage, history is recorded only from the first SQL query on
        cluster.submit(
            Register(("remind", "train"), Owner(0, "peer", "host", 1, "web"), limits=(Limits("remind", 17, 86_400),))
        )
        for number in range(60):
            cluster.schedules.put(f"remind/{number:02}", YEARLY, function="remind", args={"mail": "ann@example.com"})
        cluster.schedules.put("train", "@every 365d", timezone="Asia/Seoul", run_on="gpu")
        cluster.schedules.put("waits/gpu", YEARLY, function="remind", run_on="gpu", run_now=True)
        cluster.schedules.put("waits/gone", YEARLY, function="gone")
        cluster.schedules.trigger("remind/59")
        token = cluster.submit(Serve()).token
        cluster.submit(Begin(token))
        cluster.submit(Finish(token, "ValueError", Output(3, "." * 2_000 + "password=1234")))
        cluster.schedules.put("slow", YEARLY, function="remind", timezone="Asia/Tokyo", run_now=True)
        cluster.submit(Begin(cluster.submit(Serve()).token))
        cluster.schedules.trigger("slow")  # this tick is skipped, so the latest tick is not the running one
        yield cluster


@pytest.fixture(scope="module")
def address(cluster: tauraft.Cluster) -> Iterator[str]:
    with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        yield server.address


@pytest.fixture(scope="module")
def reader(address: str, cluster: tauraft.Cluster) -> Visitor:
    return Visitor(address, cluster)


def rows_of(page: str) -> list[str]:
    return [" ".join(unescape(re.sub("<[^>]+>", " ", row)).split()) for row in re.findall("<tr.*?</tr>", page, re.S)]


@pytest.mark.slow
def test_the_page_of_a_job_shows_the_limits_of_its_function(reader: Visitor) -> None:
    text = " ".join(re.sub("<[^>]+>", " ", reader.see("cron", name="slow")).split())
    assert "concurrency of the function 17" in text.lower()
    assert "86400 s (set by the function)" in text


@pytest.mark.slow
def test_terminal_codes_are_removed_from_the_error_and_the_output_of_a_run() -> None:
    output = (
        "\x1b[1;32mdone\x1b[0m\x1b(B\n\x1b]8;;https://example.org\x1b\\report\x1b]8;;\x07 \x1b[31mfailed\x1b[K\n\x1b[0m"
    )
    with (
        tauraft.Cluster("/raft/colours", storage="memory", timeout=60, session_ttl=600) as cluster,
        tauraft.http.serve(cluster, "127.0.0.1:0") as server,
    ):
        cluster.submit(Register(("job",)))
        cluster.schedules.put("job", YEARLY)
        for error in ("\x1b[35mValueError\x1b[0m", None):
            cluster.schedules.trigger("job")
            cluster.submit(Begin(token := cluster.submit(Serve()).token))
            cluster.submit(Finish(token, error, Output(1, output)))
        page = Visitor(server.address, cluster).see("cron", name="job")
    assert "\x1b" not in page
    assert "<pre>done\nreport failed\n</pre>" in page and "<dd>ValueError</dd>" in page and ">report failed</a>" in page


@pytest.mark.slow
def test_the_first_page_shows_every_kind_of_problem(reader: Visitor) -> None:
    rows = rows_of(reader.see("cron"))
    assert "remind/59 a run failed none" in rows
    assert "waits/gpu no process with the label 'gpu' runs it none" in rows
    assert "gone 1 none 0 no process runs it" in rows
    assert any(row.startswith("train ") and row.endswith("label 'gpu' runs it") for row in rows)
    assert any(row.startswith("remind/00 ") and row.endswith(" none") for row in rows)


@pytest.mark.slow
def test_a_running_job_is_listed_with_its_duration_and_its_time_zone(reader: Visitor) -> None:
    first, found = reader.see("cron"), reader.see("cron", search="slow")
    assert any(re.fullmatch(r"slow .* UTC web@host pid 1", row) for row in rows_of(first))
    assert all(page.count('"running for"><time class="since"') == 1 for page in (first, found))
    assert '"time zone">Asia/Tokyo<' in found


@pytest.mark.slow
def test_an_interval_of_whole_days_shows_its_time_zone(reader: Visitor) -> None:
    for page in reader.see("cron", search="train"), reader.see("cron", name="train"):
        assert "@every 365d" in page and "Asia/Seoul" in page


def test_schedules_are_searched_and_listed_in_pages(reader: Visitor) -> None:
    assert "remind/42" not in (first := reader.see("cron")) and "list=schedules" in first
    assert "remind/42" in reader.see("cron", search="remind/42")
    page = reader.see("cron", list="schedules")
    (cursor,) = re.findall(r"cursor=(\w+)", page)
    assert "remind/49" in page and "remind/50" not in page
    assert "remind/50" in reader.see("cron", list="schedules", cursor=cursor)


def test_the_page_of_a_job_shows_its_arguments_and_output(reader: Visitor) -> None:
    page = reader.see("cron", name="remind/59")
    assert "ann@example.com" in page and "password=1234" in page
    assert "a run failed" in page and re.search('"exit code"[^>]*>3<', page)


def test_each_run_links_to_its_whole_output_even_after_its_job_is_deleted(
    address: str, cluster: tauraft.Cluster
) -> None:
    cluster.schedules.put("twice", YEARLY, function="remind")
    for text in ("<older>", "<newer>"):
        cluster.schedules.trigger("twice")
        cluster.submit(Begin(token := cluster.submit(Serve()).token))
        cluster.submit(Finish(token, "it failed", Output(1, f"one\n  {text}")))
    cluster.schedules.delete("twice")
    reader = Visitor(address, cluster)
    page = reader.see("cron", name="twice")
    assert "<pre>one\n  &lt;newer&gt;</pre>" in page
    _, older = re.findall(r"run=(\d+)", page)
    assert "&lt;older" in reader.see("cron", name="twice", run=older)
    for unknown in ("x", "9" * 30):
        assert "does not have this run" in reader.see("cron", name="twice", run=unknown)


def test_only_an_operator_cancels_and_only_a_job_with_an_unfinished_run_has_the_button(
    address: str, cluster: tauraft.Cluster
) -> None:
    operator, reader = Visitor(address, cluster, is_operator=True), Visitor(address, cluster)
    cluster.schedules.put("waits/cancelled", YEARLY, function="other", run_now=True)
    assert "cron/cancel" in operator.see("cron", name="waits/cancelled")
    assert reader.do("cron/cancel", name="waits/cancelled")[0] == 403
    assert "Cancelled 1 run." in operator.do("cron/cancel", name="waits/cancelled")[1]
    assert cluster.schedules.history("waits/cancelled")[0].reason == "cancelled"
    assert "cron/cancel" not in operator.see("cron", name="waits/cancelled")


@pytest.mark.slow  # each of its dozen queries takes about half a second
def test_the_history_view_lists_the_same_schedules_as_the_live_page(address: str, cluster: tauraft.Cluster) -> None:
    reader, at = Visitor(address, cluster), datetime.now(UTC).isoformat()
    wait_until(
        lambda: "remind/09" in reader.see("cron", at=at, search="remind/09"),
        "the history has the schedules",
        timeout_s=60,
    )
    past, present = (rows_of(reader.see("cron", **options)) for options in ({"at": at}, {}))
    assert [row.split()[0] for row in past] == [row.split()[0] for row in present]
    assert {"remind/59 a run failed none", "waits/gpu no process with the label 'gpu' runs it none"} <= set(past)


@pytest.mark.slow
def test_a_truncated_list_of_problems_shows_a_notice(reader: Visitor) -> None:
    assert "More jobs may have a problem." not in reader.see("cron")
    with tauraft.Cluster("/raft/many", storage="memory") as many, tauraft.http.serve(many, "127.0.0.1:0") as server:
        for number in range(11):
            many.schedules.put(f"job/{number}", YEARLY, run_now=True)
        assert "More jobs may have a problem." in Visitor(server.address, many).see("cron")
