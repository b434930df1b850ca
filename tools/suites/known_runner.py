"""A Django test runner that skips and repeats the tests that ``known.py`` lists for the suite in the variable ``SUITE``."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from typing import Any
from unittest import TestCase, TestSuite, skip

from django.test.runner import DiscoverRunner
from django.test.utils import iter_test_cases

from tools.suites.known import REPEATS, SUITES, reasons_by_test


class Runner(DiscoverRunner):
    def build_suite(self, *arguments: Any, **options: Any) -> TestSuite:
        built: TestSuite = super().build_suite(*arguments, **options)
        suite, tests = SUITES[os.environ["SUITE"]], {test.id(): test for test in iter_test_cases(built)}
        for patterns, change in ((suite.left_out, _skipped), (suite.timing_dependent, _repeated)):
            reasons = reasons_by_test(patterns, list(tests), is_whole_suite=not self.test_name_patterns)
            for test_id, reason in reasons.items():
                test, name = tests[test_id], test_id.rpartition(".")[2]
                setattr(test, name, change(test, getattr(test, name), reason))
        return built


def _skipped(test: TestCase, method: Callable[[], None], reason: str) -> Callable[[], None]:
    print(f"SKIPPED {test.id()}: {reason}")
    return skip(reason)(method)


def _repeated(test: TestCase, method: Callable[[], None], reason: str) -> Callable[[], None]:
    @wraps(method)
    def run() -> None:
        for _ in range(REPEATS):
            try:
                return method()
            except AssertionError as failure:
                print(f"\nREPEATED {test.id()}: {reason} ({failure})", flush=True)
            test.tearDown()
            test.setUp()
        return method()

    return run
