"""Options of the suite."""

from __future__ import annotations

import gc
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Generator, Iterator

import hypothesis.strategies
import pytest

# A shell starts what is to run in the background with Ctrl-C ignored, and so would all that is started here.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Nodes without a data directory, and all that find each other on this host, do so here: not in the user's home, nor beside another worker's.
STATE_HOME = os.environ["XDG_STATE_HOME"] = tempfile.mkdtemp(prefix="state-")

# Every property test draws the same examples in each run, and none depends on the machine's speed.
hypothesis.settings.load_profile("ci")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write the output of the scenarios down anew (tests/scenarios/*.txt)"
    )


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Side by side, the longest computations come first: one worker computes while the other waits for processes, and what is left at the end
    is short, so that neither waits for the other.
    """
    if hasattr(config, "workerinput"):
        items.sort(key=lambda item: item.path.name != "test_seeds.py")


def pytest_collection_finish() -> None:
    """All that was imported and collected stays to the end: no full pass of Python's collector need look at it again."""
    # On its first run, Hypothesis asks the collector who refers to its random number generator. Frozen objects would
    # not be reported, and it would warn.
    hypothesis.given(hypothesis.strategies.none())(lambda _: None)()
    gc.collect()
    gc.freeze()


@pytest.fixture
def own_shared_clusters(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """What is made from addresses such as ``tauraft:///app`` lives as long as the process; here, as long as the test."""
    from tauraft_integrations import clusters

    monkeypatch.setattr(clusters, "_shared", {})
    yield
    for cluster in clusters._shared.values():
        cluster.close()


_users_since: dict[int, pytest.Item] = {}
"""After which test somebody was first found to use the engine of this process, by `id`."""


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """What the tests of a file open is closed after its last one: those of other files count threads, messages and users."""
    global _users_since
    yield
    running = sys.modules.get("tauraft.engine.engine")
    users = {id(user): user for user in list(running._engine.users)} if running and running._engine else {}
    _users_since = {user: _users_since.get(user, item) for user in users}
    if nextitem is None or nextitem.path != item.path:
        left = [
            f"{test.nodeid} left {users[user]!r} open" for user, test in _users_since.items() if test.path == item.path
        ]
        assert not left, "; ".join(left)


def pytest_unconfigure() -> None:
    """Extension modules complain at exit of what was never freed."""
    gc.unfreeze()
    shutil.rmtree(STATE_HOME, ignore_errors=True)
