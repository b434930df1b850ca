"""A pytest plugin that runs the tests of ``limits`` with ``TauraftStorage`` in place of their own storage backends.

The storage is emptied before each test, just as the library's fixtures flush Redis.
"""

from __future__ import annotations

import os

import pytest
from limits.storage import storage_from_string

from tauraft_integrations.limits import TauraftStorage

URI = os.environ["SUITE_URI"]


@pytest.hookimpl(tryfirst=True)
def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    for mark in metafunc.definition.iter_markers("parametrize"):
        names = str(mark.args[0]).replace(" ", "").split(",")
        if "fixture" in names:
            ours = {"uri": URI, "args": {}, "expected_instance": TauraftStorage, "fixture": None}
            values = pytest.param(*(ours[name] for name in names), id="tauraft")
            object.__setattr__(mark, "args", (mark.args[0], [values]))


@pytest.fixture(autouse=True)
def _emptied() -> None:
    storage_from_string(URI).reset()
