"""Fixtures for the tests of plugins."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tauraft.cli import Target
from tauraft.cli.main import main
from tauraft.testing import MemoryCluster


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[[str, str], None]]:
    """A function that puts a module on the path, with the entry point that an installed package has."""
    modules = []

    def install(module: str, text: str) -> None:
        (tmp_path / f"{module}.py").write_text(text, encoding="utf-8")
        about = tmp_path / f"{module}-1.0.dist-info"
        about.mkdir()
        (about / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {module}\nVersion: 1.0\n", encoding="utf-8")
        (about / "entry_points.txt").write_text(f"[tauraft]\n{module} = {module}\n", encoding="utf-8")
        monkeypatch.syspath_prepend(tmp_path)
        modules.append(module)

    yield install
    for module in modules:
        sys.modules.pop(module, None)


@pytest.fixture
def shell(capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str, str]]:
    """A function that runs `tauraft` in this process, and returns its exit code, stdout and stderr."""

    def run(*arguments: str) -> tuple[int, str, str]:
        with pytest.raises(SystemExit) as ended:
            main(arguments)
        assert isinstance(ended.value.code, int)
        return ended.value.code, *capsys.readouterr()

    return run


@pytest.fixture
def connect_commands_to(monkeypatch: pytest.MonkeyPatch) -> Callable[[MemoryCluster], None]:
    """A function that makes commands use a cluster in memory as their client."""

    def connect(cluster: MemoryCluster) -> None:
        @contextmanager
        def client(self: Target, **_: Any) -> Iterator[MemoryCluster]:
            yield cluster

        monkeypatch.setattr(Target, "client", client)

    return connect
