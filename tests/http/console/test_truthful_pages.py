"""Tests in Chromium, on a cluster that is being written to, that pages hide nothing and claim nothing false."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import suppress
from threading import Thread
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import pytest

import tauraft
from tauraft_primitives.cron.messages import Begin, Register, Serve
from tests.http.console.browsers import IN_CHROMIUM, Busy, go, opened
from tests.polling import wait_until

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page

pytestmark = IN_CHROMIUM


@pytest.fixture
def page(browser: Browser, busy: Busy) -> Iterator[Page]:
    found = opened(browser, busy.address, busy.cluster)
    yield found
    found.context.close()


def fact(page: Page, label: str) -> str:
    return page.locator(f"dt:text-is('{label}') + dd").first.inner_text()


def rows_under(page: Page, heading: str) -> Locator:
    return page.locator(f"h2:text-is('{heading}') ~ .scroll").first.locator("tbody tr")


def follow(page: Page, link: Locator) -> None:
    with page.expect_navigation():
        link.click()


def moment() -> float:
    """Return a time that is after all earlier changes, and before all later ones."""
    time.sleep(0.05)
    then = time.time()
    time.sleep(0.05)
    return then


def bury(cluster: tauraft.Cluster, name: str, count: int, body: bytes = b"") -> None:
    queue = cluster.queue(name)
    for number in range(count):
        queue.put(body, id=f"item-{number:04}")
        queue.claim().bury("no")


def test_the_past_shows_its_own_counts_and_nothing_about_todays_members(page: Page, busy: Busy) -> None:
    cluster = busy.cluster
    cluster.kv.put("busy", b"0")
    cluster.lock("then").acquire()
    [(keys, locks)] = cluster.sql("SELECT (SELECT count(*) FROM kv), (SELECT count(*) FROM tauraft_locks_holds)")
    then = moment()
    for number in range(10):
        cluster.kv.put(f"later/{number}", b"")
        cluster.lock(f"later/{number}").acquire()
    go(page, busy.address, f"cluster?at={then}")
    assert (fact(page, "keys"), fact(page, "locks held")) == (str(keys), str(locks))
    assert "web-1" not in page.inner_text("body")
    go(page, busy.address, f"tables?name=tauraft_kv_kv&at={then}")
    assert fact(page, "rows") == str(keys) == str(page.locator("#page > .scroll tbody tr").count())
    go(page, busy.address, f"tables?name=tauraft.kv&at={then}")
    assert "rows" not in page.locator("th").all_inner_texts()


def test_durations_in_the_past_are_counted_from_that_moment(page: Page, busy: Busy) -> None:
    busy.cluster.lock("brief").acquire()
    [(since_ns,)] = busy.cluster.sql("SELECT since_ns FROM tauraft_locks_holds WHERE key = 'brief'")
    then = since_ns / 1e9 + 1.5
    wait_until(lambda: time.time() > then + 2, "the moment is well in the past", timeout_s=30)
    go(page, busy.address, f"locks?name=brief&at={then}")
    page.locator(".later .timeline").wait_for()
    assert fact(page, "held for") == "1 s"
    assert (
        page.locator(".timeline .axis time")
        .last.get_attribute("datetime")
        .startswith(  # type: ignore[union-attr]
            time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(then))
        )
    )


def test_retrying_the_only_dead_letter_of_the_last_page_shows_the_others(page: Page, busy: Busy) -> None:
    bury(busy.cluster, "many dead", 51)
    go(page, busy.address, "queues?name=many dead")
    follow(page, page.get_by_text("Next page"))
    assert rows_under(page, "Dead letters").count() == 1
    follow(page, page.get_by_role("button", name="Retry", exact=True))
    assert "The item 'item-0050' is requeued." in page.inner_text("main")
    assert rows_under(page, "Dead letters").count() == 50


def test_a_queue_lists_its_oldest_claims_and_says_when_it_has_more(page: Page, busy: Busy) -> None:
    for name, count in (("stuck", 1), ("crowded", 220)):
        queue = busy.cluster.queue(name)
        for number in range(count):
            queue.put(b"", id=f"{name}-{number}")
            queue.claim(visibility=600)
    go(page, busy.address, "queues?name=stuck")
    assert rows_under(page, "Claimed").locator("a").all_inner_texts() == ["stuck-0"]
    assert "Only the oldest" not in page.inner_text("main")
    go(page, busy.address, "queues?name=crowded")
    assert rows_under(page, "Claimed").locator("a").all_inner_texts() == [f"crowded-{one}" for one in range(200)]
    assert "Only the oldest 200 of 220 claims are shown." in page.inner_text("main")


def test_run_now_reports_that_the_run_was_skipped(page: Page, busy: Busy) -> None:
    busy.cluster.submit(Register(("slow",)))
    busy.cluster.schedules.put("slow", "@yearly")
    go(page, busy.address, "cron?name=slow")
    follow(page, page.get_by_text("Run now"))
    assert "The job was triggered." in page.inner_text("main > .note.good")
    busy.cluster.submit(Begin(busy.cluster.submit(Serve()).token))
    follow(page, page.get_by_text("Run now"))
    assert page.inner_text("main > .note.bad") == "The run was skipped: an earlier run has not finished."


@pytest.mark.parametrize("is_past", [False, True], ids=["present", "past"])
def test_the_link_of_a_long_name_leads_to_that_name(page: Page, busy: Busy, is_past: bool) -> None:
    cluster, name = busy.cluster, f"long-{is_past}-".ljust(500, "x")
    cluster.kv.put(name, b"v" * 600 + b"end")
    cluster.lock(name, reason="held with a long name").acquire()
    cluster.queue(name).put(b"")
    cluster.election(name).campaign()
    at = moment() if is_past else ""
    for listing, proof in (("locks", "held with"), ("queues", "max attempts"), ("elections", "web-1"), ("kv", "vend")):
        go(page, busy.address, f"{listing}?search=long-{is_past}&at={at}")
        if listing == "kv":
            page.click("summary")
            assert page.locator("details > code").inner_text().endswith("v…")
        follow(page, page.get_by_role("link", name=name, exact=True))
        assert page.inner_text("h1").endswith(name) and proof in page.inner_text("#page")


def test_the_list_of_a_locks_waiters_continues_on_the_next_page(page: Page, busy: Busy) -> None:
    with tauraft.Client("/raft/busy", data_dir=busy.cluster.options.data_dir) as client:
        busy.cluster.lock("wanted").acquire()
        threads = [Thread(target=wait_for, args=(client.lock("wanted"),)) for _ in range(60)]
        for thread in threads:
            thread.start()
        wait_until(lambda: len(busy.cluster.lock("wanted").info().waiters) == 60, "all are waiting", timeout_s=60)
        go(page, busy.address, "locks?name=wanted")
        assert rows_under(page, "Waiting, in this order").count() == 50
        follow(page, page.get_by_text("Next page"))
        assert rows_under(page, "Waiting, in this order").count() == 10
    for thread in threads:
        thread.join()


def wait_for(lock: tauraft.Lock) -> None:
    with suppress(tauraft.TauraftError):  # waits until the test closes the client
        lock.acquire()


def test_each_of_two_long_lists_has_its_own_next_page(page: Page, busy: Busy) -> None:
    for number in range(60):
        busy.cluster.gate(f"gate-{number:02}").open()
        busy.cluster.latch(f"latch-{number:02}", 2).count_down()
    go(page, busy.address, "barriers")
    assert [rows_under(page, title).count() for title in ("Latches", "Open gates")] == [50, 50]
    follow(page, page.get_by_text("Next page").last)
    assert [rows_under(page, title).count() for title in ("Latches", "Open gates")] == [50, 10]


def test_a_dead_letters_body_unfolds_and_its_own_page_has_all_of_it(page: Page, busy: Busy) -> None:
    body = "".join(f"line {number} {'.' * 200}\n" for number in range(30))
    bury(busy.cluster, "long body", 1, body.encode())
    go(page, busy.address, "queues?name=long body")
    assert page.inner_text("td[data-label=body]").endswith("…")
    page.click("td[data-label=body] summary")
    assert "line 10" in (unfolded := page.inner_text("td[data-label=body]")) and unfolded.endswith("…")
    follow(page, page.get_by_role("link", name="item-0000"))
    assert fact(page, "body").strip() == body.strip()


def test_the_buttons_work_for_a_name_with_line_breaks(page: Page, busy: Busy) -> None:
    name = "two\nlines\r100%25"
    bury(busy.cluster, name, 1)
    go(page, busy.address, "queues?search=two")
    follow(page, page.locator("td a"))
    for button in ("Pause", "Retry all"):
        follow(page, page.get_by_role("button", name=button))
    assert "Items requeued: 1." in page.inner_text("main") and "the queue is paused" in page.inner_text("main")
    follow(page, page.get_by_text("History", exact=True))
    follow(page, page.locator("form.moment button"))
    assert page.evaluate("document.querySelector('form.moment a').search") == f"?{urlencode({'name': name})}"
