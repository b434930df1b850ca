from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

import tauraft
import tauraft.http
from tests.http.console.browsers import CHROMIUM, Busy, being_written_to

if TYPE_CHECKING:
    from playwright.sync_api import Browser


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=CHROMIUM)
        yield started
        started.close()


@pytest.fixture(scope="module")
def busy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Busy]:
    """Serve the console of a cluster of one node that is being written to. The tests of a module share it."""
    data_dir = tmp_path_factory.mktemp("busy")
    with (
        tauraft.Cluster("/raft/busy", data_dir=data_dir, discovery=[], expect=1, label="web-1") as cluster,
        tauraft.http.serve(cluster, "127.0.0.1:0") as server,
        being_written_to(cluster),
    ):
        yield Busy(cluster, server.address)
