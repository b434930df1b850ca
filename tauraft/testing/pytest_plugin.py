"""The pytest plugin, which pytest finds through an entry point.

It provides the fixture ``tauraft_cluster``, a started ``MemoryCluster`` for each test::

    def test_the_cache_forgets(tauraft_cluster):
        tauraft_cluster.kv.put("k", b"v", ttl=30)
        tauraft_cluster.advance(31)
        assert tauraft_cluster.kv.get("k") is None

The marker ``@pytest.mark.tauraft(plugins=[Mine])`` passes options to that cluster. The rest of tauraft is loaded only
when a test uses the fixture.

The plugin also adds a section to pytest's final summary. It lists the handlers and lines that ``check_fsm`` did not
manage to test. Another section lists the ``upgrade`` methods that would stop a large cluster.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from tauraft.testing import _REPORT_PREFIX, _WARNING_PREFIX

if TYPE_CHECKING:
    from tauraft.testing import MemoryCluster


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers", "tauraft(**options): options for the MemoryCluster of the tauraft_cluster fixture"
    )


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Repeat the reports of ``check_fsm``, because pytest hides the output of tests that pass.

    Issuing a warning would also make the reports visible, but would fail test suites that run with ``-W error``.
    """
    printed = [line for report in terminalreporter.getreports("passed") for line in report.capstderr.splitlines()]
    for title, prefix in (
        ("not covered by check_fsm", _REPORT_PREFIX),
        ("slow plugin upgrades", _WARNING_PREFIX),
    ):
        if lines := [line.removeprefix(prefix) for line in printed if line.startswith(prefix)]:
            terminalreporter.section(title, yellow=True)
            for line in dict.fromkeys(lines):
                terminalreporter.line(line)


@pytest.fixture
def tauraft_cluster(request: pytest.FixtureRequest) -> Iterator[MemoryCluster]:
    """A started ``MemoryCluster``, with the options of the test's ``tauraft`` marker."""
    from tauraft.testing import MemoryCluster

    marker = request.node.get_closest_marker("tauraft")
    with MemoryCluster(**({} if marker is None else marker.kwargs)) as cluster:
        yield cluster
