"""Drives the console in Chromium. The fixtures ``browser`` and ``busy`` are in ``conftest.py``.

A module that uses them sets ``pytestmark = IN_CHROMIUM``.
"""

from __future__ import annotations

import shutil
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest

import tauraft
from tests.http.console.visitors import Visitor

if TYPE_CHECKING:
    from playwright.sync_api import Browser, Page

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
IN_CHROMIUM = [
    pytest.mark.slow,
    pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium here (Debian's package: chromium)"),
]
PHONE = {"width": 360, "height": 740}
DESK = {"width": 1280, "height": 800}
PATIENCE_MS = 30_000
WRITE_EVERY_S = 0.3


@dataclass(frozen=True)
class Busy:
    """A cluster that is being written to, and the address of its console."""

    cluster: tauraft.Cluster
    address: str


@contextmanager
def being_written_to(cluster: Any) -> Iterator[None]:
    """Overwrite the key ``busy`` with a rising number, a few times a second, until the block exits."""
    has_ended = threading.Event()

    def write() -> None:
        number = 0
        while not has_ended.wait(WRITE_EVERY_S):
            number += 1
            cluster.kv.put("busy", str(number).encode())

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield
    finally:
        has_ended.set()
        writer.join()


def opened(browser: Browser, address: str, cluster: Any = None, **options: Any) -> Page:
    """Open a browser page that fails the test on a script error. With ``cluster``, sign in as an operator."""
    context = browser.new_context(viewport=options.pop("viewport", DESK), **options)
    if cluster is not None:
        name, _, value = Visitor(address, cluster, is_operator=True).cookie.partition("=")
        context.add_cookies([{"name": name, "value": value, "domain": address.partition(":")[0], "path": "/console/"}])
    context.set_default_timeout(PATIENCE_MS)
    context.on("weberror", lambda failure: pytest.fail(f"the page's script failed: {failure.error}"))
    return context.new_page()


def go(page: Page, address: str, name: str) -> None:
    page.goto(f"http://{address}/console/{name}")


def wait_for_updates(page: Page) -> None:
    """Wait until the page has fetched itself twice. By then it has applied or postponed a copy newer than this call."""
    for _ in range(2):
        page.wait_for_event("request", lambda request: request.url == page.url)
