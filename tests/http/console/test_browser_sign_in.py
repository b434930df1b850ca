"""Tests in Chromium how a sign-in begins and ends: behind a TLS proxy, in another tab, and when its cookie expires."""

from __future__ import annotations

import secrets
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

import tauraft
import tauraft.http
from tauraft.errors import NoLeader
from tauraft.types import Owner
from tauraft_primitives.console.messages import Admit, AdmitOperator, Leave, hash_of
from tests.http.api.proxies import running_tls_proxy
from tests.http.console.browsers import IN_CHROMIUM, Busy, go, opened

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

pytestmark = IN_CHROMIUM


def sign_in(page: Page, busy: Busy, origin: str = "", name: str = "alice", admit: Any = AdmitOperator) -> str:
    """Sign in with a new link, and return that link."""
    code = secrets.token_urlsafe()
    busy.cluster.submit(admit(hash_of(code), Owner(label=name)))
    link = f"{origin or f'http://{busy.address}'}/console/enter?code={code}"
    page.goto(link, wait_until="commit")
    page.locator("header").get_by_text(name).wait_for()
    return link


def wait_until_signed_out(page: Page) -> None:
    page.get_by_text("Sign in to see this page").wait_for()
    assert "alice" not in page.content()


@pytest.mark.counterpart
def test_an_operator_signs_in_watches_acts_and_signs_out_through_nginx_with_tls(
    browser: Browser, busy: Busy, tmp_path: Path
) -> None:
    with (
        tauraft.http.serve(busy.cluster, "127.0.0.1:0", behind_proxy=True) as server,
        running_tls_proxy(tmp_path, [server.address] * 3) as address,
    ):
        page = opened(browser, address, ignore_https_errors=True)
        sign_in(page, busy, f"https://{address}")
        assert page.url == f"https://{address}/console/"
        assert [(cookie["secure"], cookie["httpOnly"]) for cookie in page.context.cookies()] == [(True, True)]
        page.get_by_role("navigation").get_by_role("link", name="Queues").click()
        page.wait_for_url("**/queues")
        busy.cluster.queue("proxied").put(b"")
        page.get_by_role("link", name="proxied").click()
        page.get_by_role("button", name="Pause").click()
        page.get_by_role("button", name="Resume").wait_for()
        page.get_by_role("button", name="Sign out").click()
        wait_until_signed_out(page)
        assert page.context.cookies() == []
        page.context.close()


def test_open_pages_are_cleared_when_the_cookie_expires(browser: Browser, busy: Busy) -> None:
    page = opened(browser, busy.address)
    sign_in(page, busy)
    [cookie] = page.context.cookies()
    assert 11 * 3_600 < cookie["expires"] - time.time() <= 12 * 3_600
    sql = page.context.new_page()
    go(sql, busy.address, "sql")
    page.context.add_cookies([{**cookie, "expires": time.time() + 2}])  # type: ignore[typeddict-item]
    wait_until_signed_out(page)
    wait_until_signed_out(sql)
    sign_in(page, busy)
    page.context.close()


def test_a_sign_out_clears_the_other_tabs(browser: Browser, busy: Busy) -> None:
    page = opened(browser, busy.address, busy.cluster)
    others = {name: page.context.new_page() for name in ("locks", "sql", f"locks?at={time.time()}")}
    for name, tab in others.items():
        go(tab, busy.address, name)
    go(page, busy.address, "cluster")
    page.get_by_role("button", name="Sign out").click()
    for tab in others.values():
        wait_until_signed_out(tab)
    page.context.close()


def test_the_header_names_whoever_has_signed_in_from_another_tab(browser: Browser, busy: Busy) -> None:
    page = opened(browser, busy.address, busy.cluster)
    go(page, busy.address, "sql")
    sign_in(page.context.new_page(), busy, name="bob", admit=Admit)
    page.locator("header").get_by_text("bob, reader").wait_for()
    page.context.close()


def test_a_used_link_an_unknown_page_and_a_failed_sign_out_are_styled(
    browser: Browser, busy: Busy, monkeypatch: pytest.MonkeyPatch
) -> None:
    def check(text: str) -> None:
        note = page.locator(".note").filter(has_text=text)
        note.wait_for()
        page.wait_for_load_state()
        assert note.evaluate("note => getComputedStyle(note).borderTopStyle") == "solid"
        assert "`" not in note.inner_text()

    def refuse_to_leave(command: Any, submit: Any = busy.cluster.submit, **options: Any) -> Any:
        if isinstance(command, Leave):
            raise NoLeader("there is no leader")
        return submit(command, **options)

    page = opened(browser, busy.address)
    page.goto(sign_in(page, busy), wait_until="commit")
    check("This link was used already")
    for name, text in (("unknown", "There is no such page"), ("un/known/page", "Not Found")):
        go(page, busy.address, name)
        check(text)
    go(page, busy.address, "sql")
    monkeypatch.setattr(busy.cluster, "submit", refuse_to_leave)
    page.get_by_role("button", name="Sign out").click()
    check("Signing out failed")
    page.context.close()
