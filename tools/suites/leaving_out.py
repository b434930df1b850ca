"""A pytest plugin that skips the tests listed in ``left_out`` for the suite that the variable ``SUITE`` names."""

from __future__ import annotations

import os
import re

import pytest

from tools.suites.known import SUITES


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    for pattern, reason in SUITES[os.environ["SUITE"]].left_out.items():
        found = [item for item in items if re.search(pattern, item.nodeid)]
        if not found and not config.option.keyword and not any("::" in argument for argument in config.args):
            raise pytest.UsageError(f"left_out names {pattern!r}, and there is no such test any more")
        for item in found:
            item.add_marker(pytest.mark.skip(reason=reason))
