"""Tests that mypy knows exactly which names the packages with lazy attributes have."""

from __future__ import annotations

import pkgutil
import re
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

import tauraft
import tauraft.testing
import tauraft.types
import tauraft_plugins
from tests.docs.pages import ROOT

pytestmark = [pytest.mark.untimed, pytest.mark.slow]


def existing_names() -> dict[str, list[str]]:
    """Return the names that each package with lazy attributes has at run time."""
    submodules = [one.name for one in pkgutil.iter_modules(tauraft.__path__) if not one.name.startswith("_")]
    names = {
        "tauraft": ["__version__", *tauraft._MODULE_OF, *submodules],
        "tauraft.testing": tauraft.testing.__all__,
        "tauraft.types": tauraft.types.__all__,
    }
    for found in pkgutil.iter_modules(tauraft_plugins.__path__, "tauraft_plugins."):
        plugin = import_module(found.name)
        if "__getattr__" in vars(plugin):
            names[found.name] = [fsm.__name__ for fsm in plugin.tauraft_fsms() if hasattr(plugin, fsm.__name__)]
    return names


def test_mypy_accepts_every_existing_name_and_rejects_a_misspelt_one(tmp_path: Path) -> None:
    names = existing_names()
    for module, existing in names.items():
        lines = [f"import {module}", *[f"print({module}.{name})" for name in [*existing, "LockTimeout"]]]
        (tmp_path / f"uses_{module.replace('.', '_')}.py").write_text("\n".join(lines), encoding="utf-8")
    command = [sys.executable, "-m", "mypy", "--strict", "--cache-dir", str(tmp_path / "cache"), str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, cwd=ROOT)
    assert sorted(re.findall(r"uses_(\w+)\.py:\d+: error: ([^;\n]*?)(?:;.*|  \[.*)", done.stdout)) == sorted(
        (module.replace(".", "_"), 'Module has no attribute "LockTimeout"') for module in names
    ), done.stdout + done.stderr
