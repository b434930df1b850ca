"""Tests the console in Chromium: by keyboard, on a phone, in both colour schemes, with live updates and a failover."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import tauraft
import tauraft.http
from tauraft.types import Owner
from tauraft_primitives.console.messages import AdmitOperator, WhereServed, hash_of
from tests.http.console.browsers import DESK, IN_CHROMIUM, PHONE, go, opened, wait_for_updates
from tests.http.console.visitors import Visitor
from tests.http.nodes import NAMESPACE, Nodes, get
from tests.polling import wait_until

if TYPE_CHECKING:
    from playwright.sync_api import Browser

pytestmark = IN_CHROMIUM
PAGES = (
    "cluster", "locks", "locks?name=invoice-1", "queues", "queues?name=mail", "cron", "cron?name=cleanup", "elections", "groups", "barriers", "kv",
    "kv?name=config/1", "tables", "tables?name=tauraft_locks_holds", "sql?query=SELECT at, revision FROM history",
)  # fmt: skip


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tauraft.Cluster]:
    """Run a cluster with realistic keys, locks, queue items and a cron job."""
    data_dir = tmp_path_factory.mktemp("shop")
    with ExitStack() as stack:
        made = stack.enter_context(
            tauraft.Cluster("/raft/shop", data_dir=data_dir, discovery=[], expect=1, label="web-1")
        )
        workers = [
            stack.enter_context(tauraft.Client("/raft/shop", data_dir=data_dir, label=f"billing-{number}"))
            for number in (1, 2, 3)
        ]
        for number in range(30):
            made.kv.put(f"config/{number}", b'{"retries": 3}')
        for worker, reason in zip(
            workers * 2, ("March", "April", "a refund", "May", "June", "closing the books"), strict=True
        ):
            with worker.lock("invoice-1", reason=reason):
                time.sleep(0.3)
        for number in range(6):
            workers[number % 3].lock(f"invoice-{number}", reason="nightly billing").acquire()
        made.lock("x" * 400).acquire()
        mail = made.queue("mail", max_attempts=5)
        for number in range(12):
            mail.put(f'{{"to": "customer-{number}@example.org"}}'.encode())
        mail.claim().bury("the mailbox is full")
        mail.claim()
        made.cron("*/2 * * * * *", name="cleanup")(lambda tick: None)
        made.election("primary").campaign()
        made.group("workers").join()

        def wait_for_it() -> None:
            with suppress(tauraft.TauraftError):  # waits until the fixture closes the client
                workers[0].lock("invoice-1", reason="a customer waits").acquire()

        threading.Thread(target=wait_for_it, daemon=True).start()
        yield made


@pytest.fixture(scope="module")
def address(cluster: tauraft.Cluster) -> Iterator[str]:
    with tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        yield server.address


@pytest.mark.timeout(300)  # loads every page in two sizes, which is slow on a busy machine
def test_no_page_overflows_a_phone_or_desktop_viewport(
    browser: Browser, address: str, cluster: tauraft.Cluster
) -> None:
    wait_until(lambda: bool(cluster.schedules.history("cleanup")), "the job has run", timeout_s=60)
    shown = ("locks?name=invoice-1", "queues?name=mail")
    for viewport in (PHONE, DESK):
        for scheme, pages in (("light", PAGES), ("dark", shown)):
            page = opened(browser, address, cluster, viewport=viewport, color_scheme=scheme)
            for name in pages:
                go(page, address, name)
                for later in page.locator(".later").all():
                    later.locator("table, figure, .empty, .note").first.wait_for()
                width = page.evaluate("document.documentElement.scrollWidth")
                assert width <= viewport["width"], f"{name} is {width} pixels wide"
            page.context.close()


def test_a_lock_is_broken_by_keyboard_alone(browser: Browser, address: str, cluster: tauraft.Cluster) -> None:
    cluster.lock("by-keyboard").acquire()
    page = opened(browser, address, cluster)
    go(page, address, "cluster")

    def tab_to(text: str) -> None:
        for _ in range(80):
            page.keyboard.press("Tab")
            found = page.evaluate("document.activeElement.innerText || document.activeElement.name")
            if found == text:
                assert page.evaluate("getComputedStyle(document.activeElement).outlineStyle") != "none", (
                    "focus is not seen"
                )
                return
        pytest.fail(f"Tab does not reach {text!r}")

    page.keyboard.press("Tab")
    assert page.evaluate("document.activeElement.innerText") == "Skip to content"
    tab_to("Locks")
    page.keyboard.press("Enter")
    page.wait_for_url("**/locks")
    tab_to("by-keyboard")
    page.keyboard.press("Enter")
    page.wait_for_url("**/locks?name=*")
    tab_to("reason")
    page.keyboard.type("it hangs")
    page.once("dialog", lambda dialog: dialog.accept())
    page.keyboard.press("Enter")
    page.get_by_text("its holder is being notified").wait_for()
    page.context.close()


def test_a_destructive_button_does_nothing_unless_it_is_confirmed(
    browser: Browser, address: str, cluster: tauraft.Cluster
) -> None:
    page = opened(browser, address, cluster)
    with cluster.lock("kept") as hold:
        go(page, address, "locks?name=kept")
        page.get_by_label("Reason").fill("a slip")
        asked: list[str] = []

        def decline(dialog: Any) -> None:
            asked.append(dialog.message)
            dialog.dismiss()

        page.once("dialog", decline)
        page.get_by_role("button", name="Break this lock").click()
        assert asked == ["Break this lock? This cannot be undone."]
        assert page.get_by_label("Reason").input_value() == "a slip"
        hold.check()
    page.context.close()


def test_a_lazily_loaded_section_shows_later_changes(browser: Browser, address: str, cluster: tauraft.Cluster) -> None:
    cluster.kv.put("section/first", b"1")
    page = opened(browser, address, cluster)
    page.clock.install()
    go(page, address, "tables?name=" + next(one.name for one in cluster.tables() if one.fsm == "tauraft.kv"))
    section = page.locator(".later")
    section.get_by_text("section/first").wait_for()
    cluster.kv.put("section/second", b"2")
    page.clock.fast_forward(10_000)
    section.get_by_text("section/second").wait_for()
    page.context.close()


def test_a_page_keeps_updating_after_an_action_and_a_reload_does_not_repeat_it(
    browser: Browser, address: str, cluster: tauraft.Cluster
) -> None:
    cluster.lock("handed on").acquire()
    page = opened(browser, address, cluster)
    go(page, address, "locks?name=handed+on")
    page.get_by_label("Reason").fill("it hangs")
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Break this lock").click()
    page.get_by_text("its holder is being notified").wait_for()
    with tauraft.Client("/raft/shop", data_dir=cluster.options.data_dir, label="the-next") as client:
        hold = client.lock("handed on").acquire()
        page.get_by_text("the-next").first.wait_for()
        assert page.get_by_text("its holder is being notified").is_visible()
        page.reload()
        page.get_by_text("the-next").first.wait_for()
        assert not page.get_by_text("its holder is being notified").count()
        hold.check()
    page.context.close()


def test_the_home_page_leads_to_a_traceback_with_line_breaks(
    browser: Browser, address: str, cluster: tauraft.Cluster
) -> None:
    page = opened(browser, address, cluster, viewport=PHONE)
    go(page, address, "cluster")
    cluster.cron("@yearly", name="billing", run_now=True)(lambda tick: tick.args["x" * 150])
    wait_until(lambda: any(row.error for row in cluster.schedules.history("billing")), "it has failed", timeout_s=60)
    page.locator("dt:text('troubled jobs') + dd a.bad").click()
    page.get_by_role("link", name="billing").first.click()
    assert page.locator("pre").inner_text().startswith('Traceback (most recent call last):\n  File "')
    assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
    page.context.close()


def test_the_home_page_leads_to_a_dead_letter_that_is_retried_alone(
    browser: Browser, address: str, cluster: tauraft.Cluster
) -> None:
    refunds = cluster.queue("refunds")
    for id_ in ("first", "second"):
        refunds.put(b"", id=id_)
        refunds.claim().bury("the bank is closed")
    page = opened(browser, address, cluster)
    go(page, address, "cluster")
    page.locator("dt:text('dead letters') + dd a.bad").click()
    page.get_by_role("link", name="refunds").click()
    page.get_by_role("row", name="second").get_by_role("button", name="Retry").click()
    page.get_by_text("The item 'second' is requeued.").wait_for()
    assert [item.id for item in refunds.dead()] == ["first"]
    page.context.close()


def test_an_unfolded_table_stays_open_when_the_home_page_updates(
    browser: Browser, address: str, cluster: tauraft.Cluster
) -> None:
    page = opened(browser, address, cluster)
    go(page, address, "cluster")
    bundled = page.locator("details").last.get_by_text("tauraft.latches")
    assert not bundled.is_visible()
    page.locator("summary").last.click()
    cluster.kv.put("update", b"")
    wait_for_updates(page)
    assert bundled.is_visible()
    assert page.evaluate("document.activeElement.textContent").startswith("Bundled state machines")
    page.context.close()


def test_the_console_works_without_javascript(browser: Browser, address: str, cluster: tauraft.Cluster) -> None:
    page = opened(browser, address, cluster, java_script_enabled=False)
    go(page, address, "queues?name=mail")
    page.get_by_role("button", name="Retry all").click()
    page.get_by_text("Items requeued: 1").wait_for()
    go(page, address, "locks?name=invoice-1")
    page.get_by_role("link", name="Show").click()
    page.get_by_role("cell", name="closing the books").wait_for()
    page.context.close()


@pytest.mark.parametrize("has_scripts", [True, False])
def test_a_sign_in_link_works_in_a_browser_and_survives_link_previews(
    browser: Browser, address: str, cluster: tauraft.Cluster, has_scripts: bool
) -> None:
    code = secrets.token_urlsafe()
    cluster.submit(AdmitOperator(hash_of(code), Owner(label="alice")))
    for method in ("GET", "HEAD"):  # a chat program's link preview must not use up the code
        assert Visitor(address).ask(method, f"/console/enter?code={code}")[0] == 200
    page = opened(browser, address, java_script_enabled=has_scripts)
    page.goto(f"http://{address}/console/enter?code={code}")
    if not has_scripts:
        page.get_by_role("button", name="Sign in").click()
    page.get_by_text("alice, operator").wait_for()
    page.context.close()


def test_an_open_page_is_cleared_when_its_sign_in_ends(
    browser: Browser, address: str, cluster: tauraft.Cluster
) -> None:
    page = opened(browser, address, cluster)
    go(page, address, "locks")
    page.get_by_role("link", name="invoice-2").wait_for()
    page.context.request.post(f"http://{address}/console/leave")
    page.get_by_text("Sign in to see this page").wait_for()
    page.wait_for_function("() => !/invoice|web-1/.test(document.documentElement.textContent)")
    page.context.close()


def test_the_console_command_signs_chromium_in_without_the_code_in_its_arguments(
    browser: Browser, address: str, cluster: tauraft.Cluster, tmp_path: Path
) -> None:
    program, arguments = tmp_path / "browser", tmp_path / "arguments"
    program.write_text(f'#!/bin/sh\necho "$@" >{arguments}\n')
    program.chmod(0o700)
    wait_until(lambda: cluster.query(WhereServed()), "the console is announced", timeout_s=60)
    command = [
        sys.executable,
        "-m",
        "tauraft",
        "-n",
        "/raft/shop",
        "--data-dir",
        str(cluster.options.data_dir),
        "console",
    ]
    link = subprocess.check_output(
        command, env=os.environ | {"BROWSER": str(program), "TMPDIR": str(tmp_path)}, text=True
    )
    assert link.partition("code=")[2].strip() not in arguments.read_text()
    page = opened(browser, address)
    page.goto(arguments.read_text().strip(), wait_until="commit")
    page.get_by_text(", operator").wait_for()
    page.context.close()


def test_the_slider_shows_the_past(browser: Browser, address: str, cluster: tauraft.Cluster) -> None:
    cluster.kv.put("slid", b"before")
    # The slider shows the state at the start of each second, and the first key press skips the current second. Two new
    # seconds must therefore begin between the two writes.
    time.sleep(2.1)
    cluster.kv.put("slid", b"after")
    page = opened(browser, address, cluster)
    go(page, address, "kv?search=slid")
    page.get_by_text("after").wait_for()
    page.get_by_role("link", name="History").click()
    slider = page.get_by_role("slider")
    for _ in range(60):
        slider.press("ArrowLeft")
        wanted = slider.input_value()
        page.locator("form.moment button").click()
        page.wait_for_url(f"**at={wanted}*")
        if page.get_by_text("before").count():
            break
    else:
        pytest.fail(f"the slider does not reach the past, but {page.url}: {page.locator('body').inner_text()}")
    page.get_by_role("link", name="Now", exact=True).click()
    page.get_by_text("after").wait_for()
    page.context.close()


def test_a_page_survives_a_leader_kill_and_reports_when_its_own_node_dies(browser: Browser, nodes: Nodes) -> None:
    everyone = [nodes.start(name, "--expect", "3") for name in ("1", "2", "3")]
    for one in everyone:
        nodes.said(one)
    (leader,) = (one for one in everyone if 'tauraft_is_leader{namespace="/raft/watched"} 1' in get(one, "/metrics")[1])
    here, other = (one for one in everyone if one != leader)
    directory = nodes.directory / str(everyone.index(here) + 1)
    with tauraft.Client(NAMESPACE, data_dir=directory) as client:
        page = opened(browser, here, client)
    go(page, here, "locks")
    page.get_by_text("No lock is held").wait_for()
    nodes.kill(leader)
    with tauraft.Client(NAMESPACE, data_dir=directory) as client, client.lock("after the leader"):
        page.get_by_role("link", name="after the leader").wait_for()
        reader, then = Visitor(here, client), str(time.time())
        page.locator("#stale:empty").wait_for(state="attached")
        assert "leads" in page.locator("#stand").inner_text()
    nodes.kill(other)
    page.locator("#stand").get_by_text("no leader").wait_for()
    assert "knows of no leader" in get(here, "/console/")[1]

    def shows(past: str, told: str) -> bool:
        """Return whether the page contains ``told``. Callers retry, since a request fails if the session ends."""
        return told in reader.ask("GET", f"/console/locks?{past}")[1]

    wait_until(lambda: shows(f"at={then}", "after the leader"), "the past needs no leader", timeout_s=60)
    wait_until(lambda: shows("name=after+the+leader&part=history", "<rect"), "history needs no leader", timeout_s=60)
    wait_until(lambda: "troubled jobs" in reader.ask("GET", "/console/")[1], "the counts need no leader", timeout_s=60)
    nodes.kill(here)
    page.get_by_text("This node does not answer").wait_for()
    page.context.close()
