"""A pytest plugin that skips and repeats the tests that ``known.py`` lists for the suite in the variable ``SUITE``."""

from __future__ import annotations

import os

import pytest

from tools.suites.known import REPEATS, SUITES, TIMEOUT_S, reasons_by_test

_TIMING_DEPENDENT = pytest.StashKey[dict[str, str]]()


@pytest.hookimpl(tryfirst=True)  # runs before ``-k`` removes tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    suite, test_ids = SUITES[os.environ["SUITE"]], [item.nodeid for item in items]
    is_whole_suite = not any("::" in argument for argument in config.args)
    try:
        left_out = reasons_by_test(suite.left_out, test_ids, is_whole_suite=is_whole_suite)
        timing_dependent = reasons_by_test(suite.timing_dependent, test_ids, is_whole_suite=is_whole_suite)
    except LookupError as error:
        raise pytest.UsageError(str(error)) from None
    config.stash[_TIMING_DEPENDENT] = timing_dependent
    for item in items:
        # The library's own markers would repeat tests that ``known.py`` does not name.
        for node in item.listchain():
            node.own_markers[:] = [marker for marker in node.own_markers if marker.name != "flaky"]
        if item.nodeid in left_out:
            item.add_marker(pytest.mark.skip(reason=left_out[item.nodeid]))
        elif item.nodeid in timing_dependent:
            item.add_marker(pytest.mark.flaky(reruns=REPEATS, reruns_delay=1))
            item.add_marker(pytest.mark.timeout(TIMEOUT_S * (1 + REPEATS)))  # one timer covers all runs


def pytest_terminal_summary(config: pytest.Config, terminalreporter: pytest.TerminalReporter) -> None:
    for report in terminalreporter.stats.get("rerun", ()):
        reason = config.stash[_TIMING_DEPENDENT].get(report.nodeid, "the command line asked for it")
        failure = report.longreprtext.rpartition("\n")[2]
        terminalreporter.write_line(f"REPEATED {report.nodeid}: {reason} ({failure})")
