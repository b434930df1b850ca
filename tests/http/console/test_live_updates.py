"""Tests in Chromium that live updates leave the visitor alone, and that a page says when it is not current."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

import tauraft
from tests.http.console.browsers import IN_CHROMIUM, PHONE, Busy, being_written_to, go, opened, wait_for_updates
from tests.http.nodes import NAMESPACE, Nodes

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Locator, Page, Route

pytestmark = IN_CHROMIUM


@pytest.fixture
def page(browser: Browser, busy: Busy) -> Iterator[Page]:
    found = opened(browser, busy.address, busy.cluster)
    yield found
    found.context.close()


def bury(busy: Busy, name: str, count: int = 8) -> None:
    queue = busy.cluster.queue(name)
    for number in range(count):
        queue.put(b"", id=f"item-{number}")
        queue.claim().bury("it failed")


def retry_button(page: Page, item: str) -> Locator:
    return page.get_by_role("row", name=item).get_by_role("button", name="Retry")


def retry_elsewhere(page: Page, item: str) -> None:
    other = page.context.new_page()
    other.goto(page.url)
    retry_button(other, item).click()
    other.get_by_text(f"'{item}' is requeued").wait_for()
    other.close()


def alive(busy: Busy, name: str, count: int = 8) -> set[str]:
    """Return the items that were buried and are no longer dead."""
    return {f"item-{number}" for number in range(count)} - {item.id for item in busy.cluster.queue(name).dead()}


def middle_of(element: Locator) -> tuple[float, float]:
    element.scroll_into_view_if_needed()
    box = element.bounding_box()
    assert box is not None
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


def wait_for_notice(page: Page, text: str) -> None:
    """Wait for the notice, and check that it is on the screen at both ends of the page."""
    notice = page.get_by_role("status").filter(has_text=text)
    notice.wait_for()
    for top in (0, 100_000):
        page.evaluate("top => scrollTo(0, top)", top)
        assert notice.evaluate(
            "n => { const box = n.getBoundingClientRect(); return box.top >= 0 && box.bottom <= innerHeight + 1 }"
        )


def wait_for_no_notice(page: Page) -> None:
    page.wait_for_function("() => !document.querySelector('[role=status]').textContent")


# ---- what the visitor is doing ----


def test_a_typed_reason_and_the_focus_survive_updates(page: Page, busy: Busy) -> None:
    busy.cluster.lock("typed").acquire()
    go(page, busy.address, "locks?name=typed")
    page.get_by_label("Reason").fill("it hangs")
    page.keyboard.press("Tab")
    with tauraft.Client("/raft/busy", data_dir=busy.cluster.options.data_dir, label="the-waiter") as client:
        waiter = threading.Thread(target=client.lock("typed").acquire)
        waiter.start()
        page.get_by_text("the-waiter").first.wait_for()
        assert page.get_by_label("Reason").input_value() == "it hangs"
        page.once("dialog", lambda dialog: dialog.accept())
        page.keyboard.press("Enter")
        page.get_by_text("its holder is being notified").wait_for()
        waiter.join()


def test_a_reason_typed_for_one_holder_is_kept_and_cannot_break_the_next_hold(page: Page, busy: Busy) -> None:
    first = busy.cluster.lock("handed on").acquire()
    go(page, busy.address, "locks?name=handed+on")
    page.get_by_label("Reason").fill("it hangs")
    page.get_by_label("Reason").blur()
    first.release()
    with busy.cluster.lock("handed on") as second:
        wait_for_notice(page, "the form that you have filled in is out of date")
        assert page.get_by_label("Reason").input_value() == "it hangs"
        page.once("dialog", lambda dialog: dialog.accept())
        page.get_by_role("button", name="Break this lock").click()
        page.locator("main > .note.bad").wait_for()
        second.check()


def test_a_slow_click_is_carried_out(page: Page, busy: Busy) -> None:
    bury(busy, "clicked", 1)
    go(page, busy.address, "queues?name=clicked")
    page.mouse.move(*middle_of(page.get_by_role("button", name="Pause")))
    page.mouse.down()
    wait_for_updates(page)
    page.mouse.up()
    page.get_by_role("button", name="Resume").wait_for()


def test_enter_retries_the_focused_item_after_an_earlier_row_has_gone(page: Page, busy: Busy) -> None:
    bury(busy, "focused")
    go(page, busy.address, "queues?name=focused")
    retry_button(page, "item-5").focus()
    retry_elsewhere(page, "item-0")
    retry_button(page, "item-0").wait_for(state="detached")
    with page.expect_navigation():
        page.keyboard.press("Enter")
    assert alive(busy, "focused") == {"item-0", "item-5"}


def test_enter_retries_no_other_item_after_the_focused_one_has_gone(page: Page, busy: Busy) -> None:
    bury(busy, "gone")
    go(page, busy.address, "queues?name=gone")
    retry_button(page, "item-5").focus()
    retry_elsewhere(page, "item-5")
    wait_for_updates(page)
    with page.expect_navigation():
        page.keyboard.press("Enter")
    assert alive(busy, "gone") == {"item-5"}


def test_no_other_item_slides_under_the_mouse_pointer(page: Page, busy: Busy) -> None:
    bury(busy, "pointed")
    page.set_viewport_size({"width": 1280, "height": 2000})  # without a scroll bar, the browser cannot hold a row still
    go(page, busy.address, "queues?name=pointed")
    page.mouse.move(*middle_of(retry_button(page, "item-5")))
    retry_elsewhere(page, "item-0")
    wait_for_notice(page, "the item under the mouse pointer would move")
    with page.expect_navigation():
        page.mouse.down()
        page.mouse.up()
    assert alive(busy, "pointed") == {"item-0", "item-5"}


def test_a_resting_mouse_pointer_does_not_stop_updates_that_move_nothing(page: Page, busy: Busy) -> None:
    busy.cluster.kv.put("resting", b"before")
    go(page, busy.address, "kv?search=resting")
    page.get_by_role("button", name="Show").hover()
    busy.cluster.kv.put("resting", b"after")
    page.get_by_text("after").wait_for()


def test_a_tap_just_after_the_rows_have_moved_must_be_confirmed(browser: Browser, busy: Busy) -> None:
    bury(busy, "tapped")
    page = opened(browser, busy.address, busy.cluster, has_touch=True)
    page.add_init_script("performance.now = () => 0")  # however slow this machine is, the tap follows at once
    go(page, busy.address, "queues?name=tapped")
    retry_elsewhere(page, "item-0")
    retry_button(page, "item-0").wait_for(state="detached")
    asked: list[str] = []
    page.once("dialog", lambda dialog: (asked.append(dialog.message), dialog.dismiss()))
    retry_button(page, "item-6").tap()
    wait_for_updates(page)
    assert asked == ["The page changed just before you tapped. Retry: item-6?"]
    assert alive(busy, "tapped") == {"item-0"}
    page.context.close()


def test_a_row_that_was_tapped_on_a_phone_does_not_stop_updates(browser: Browser, busy: Busy) -> None:
    bury(busy, "phone", 2)
    page = opened(browser, busy.address, busy.cluster, has_touch=True, is_mobile=True, viewport=PHONE)
    go(page, busy.address, "queues?name=phone")
    page.get_by_role("row", name="item-1").get_by_text("it failed").tap()
    retry_elsewhere(page, "item-1")
    retry_button(page, "item-1").wait_for(state="detached")
    page.context.close()


def test_a_wide_table_stays_scrolled(page: Page, busy: Busy) -> None:
    busy.cluster.lock("wide-1").acquire()
    page.set_viewport_size({"width": 760, "height": 800})
    go(page, busy.address, "tables?name=tauraft_locks_holds")
    table = page.locator("#page > .scroll").first
    assert table.evaluate("table => { table.scrollLeft = 40; return table.scrollLeft }") == 40
    busy.cluster.lock("wide-2").acquire()
    table.get_by_text("wide-2", exact=True).wait_for()
    assert table.evaluate("table => table.scrollLeft") == 40


# ---- many tabs ----


def test_eight_tabs_load_update_and_act(page: Page, busy: Busy) -> None:
    bury(busy, "tabs", 1)
    tabs = [page, *(page.context.new_page() for _ in range(7))]
    for tab in tabs:
        go(tab, busy.address, "queues?name=tabs")
    page.get_by_role("button", name="Pause").click()
    for tab in tabs:
        tab.get_by_role("button", name="Resume").wait_for()


# ---- pages that are not current ----


def test_a_page_updates_around_the_cursor_in_a_search_box(page: Page, busy: Busy) -> None:
    go(page, busy.address, "locks?search=new")
    box = page.get_by_role("searchbox")
    box.fill("half a na")
    page.keyboard.press("Home")
    with busy.cluster.lock("new-one"):
        page.get_by_role("link", name="new-one").first.wait_for()
    page.keyboard.type("just ")
    assert box.input_value() == "just half a na"


def test_a_page_with_selected_text_says_that_it_is_paused(page: Page, busy: Busy) -> None:
    busy.cluster.kv.put("selected", b"before")
    go(page, busy.address, "kv?search=selected")
    page.get_by_text("before").select_text()
    busy.cluster.kv.put("selected", b"after")
    wait_for_updates(page)
    wait_for_notice(page, "you have selected text")
    assert page.evaluate("getSelection().toString()") == "before"
    page.get_by_role("heading", level=1).click()
    page.get_by_text("after").wait_for()
    wait_for_no_notice(page)


def test_every_kind_of_page_reports_a_frozen_node_until_it_resumes(browser: Browser, nodes: Nodes) -> None:
    address = nodes.start("1", "--expect", "1")
    nodes.said(address)
    with tauraft.Client(NAMESPACE, data_dir=nodes.directory / "1") as client, being_written_to(client):
        first = opened(browser, address, client, viewport={"width": 1280, "height": 300})
        tabs = [first, first.context.new_page(), first.context.new_page()]
        for tab, name in zip(tabs, ("cluster", "sql", f"locks?at={time.time()}"), strict=True):
            go(tab, address, name)
        tabs[1].get_by_role("textbox").fill("SELECT 1")
    nodes.running[address].send_signal(signal.SIGSTOP)
    for tab in tabs:
        wait_for_notice(tab, "What you see may be out of date")
        assert "leads" not in tab.locator("header").inner_text()
    wait_for_notice(tabs[1], "This node does not answer")  # the poll has timed out
    nodes.running[address].send_signal(signal.SIGCONT)
    for tab in tabs:
        wait_for_no_notice(tab)
    first.locator("header").get_by_text("leads").wait_for()
    assert tabs[1].get_by_role("textbox").input_value() == "SELECT 1"
    first.context.close()


def test_a_page_whose_own_request_hangs_says_so_and_names_no_leader(page: Page, busy: Busy) -> None:
    go(page, busy.address, "kv")
    held: list[Route] = []
    page.route(page.url, lambda route: held.append(route), times=1)
    wait_for_notice(page, "This node is slow to answer")
    assert "leads" not in page.locator("header").inner_text()
    held[0].continue_()
    wait_for_no_notice(page)
    page.locator("header").get_by_text("leads").wait_for()


def test_a_node_that_has_a_leader_but_is_behind_says_so(
    page: Page, busy: Busy, monkeypatch: pytest.MonkeyPatch
) -> None:
    go(page, busy.address, "kv")
    status = busy.cluster.status()
    behind = replace(status.members[0], is_ready=False, health="missing-plugin")
    monkeypatch.setattr(busy.cluster, "status", lambda: replace(status, members=(behind,)))
    wait_for_notice(page, "This node's health is missing-plugin")
    monkeypatch.undo()
    wait_for_no_notice(page)


def test_the_error_page_of_a_proxy_is_reported_and_replaces_nothing(page: Page, busy: Busy) -> None:
    go(page, busy.address, "kv")
    page.route(page.url, lambda route: route.fulfill(status=502, body="<h1>Bad Gateway</h1>"))
    wait_for_notice(page, "This node does not answer")
    assert page.get_by_role("searchbox").is_visible()


def test_a_page_of_the_past_does_not_name_the_present_leader(page: Page, busy: Busy) -> None:
    go(page, busy.address, f"locks?at={time.time()}")
    for _ in range(2):
        page.wait_for_event("request", lambda request: request.url.endswith("/live"))
    assert "leads" not in page.locator("header").inner_text()
