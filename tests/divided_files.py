"""Adds the option ``--divide-files``, with which each worker of pytest-xdist imports and runs its own part of the files.

Otherwise every worker collects the whole suite, which is a quarter of the processor time of the quick tests. The
division is fixed, so it suits many short tests. Runs of a few long tests balance better with ``--dist worksteal``.

``tests/conftest.py`` loads this module as a pytest plugin.
"""

from __future__ import annotations

import zlib
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--divide-files", action="store_true", help="let each worker of -n collect only some of the files")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("divide_files"):
        config.option.maxworkerrestart = "0"  # a new worker would get a new number, and so not the crashed one's files


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> object:
    """Let each worker run all the tests that it has collected."""
    from xdist.scheduler import EachScheduling

    class Divided(EachScheduling):
        def schedule(self) -> None:
            # xdist counts only the last worker's tests, and reports that there are none if that worker has none.
            config.pluginmanager.get_plugin("session").testscollected = sum(map(len, self.node2collection.values()))
            super().schedule()

    return Divided(config, log) if config.getoption("divide_files") else None


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    return (collection_path.match("test_*.py") and _belongs_to_another_worker(collection_path, config)) or None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Divide the files that the command line names too. pytest never ignores those."""
    foreign = {path for path in {item.path for item in items} if _belongs_to_another_worker(path, config)}
    items[:] = [item for item in items if item.path not in foreign]


def _belongs_to_another_worker(path: Path, config: pytest.Config) -> bool:
    worker = getattr(config, "workerinput", None)
    if worker is None or not config.getoption("divide_files"):
        return False
    owner = zlib.crc32(f"{path.parent.name}/{path.name}".encode()) % worker["workercount"]
    return worker["workerid"] != f"gw{owner}"
