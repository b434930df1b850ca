"""How a process finds its plugins."""

from __future__ import annotations

from importlib import import_module, metadata

import pytest

import tauraft_plugins.locks
from tauraft.hookspecs import plugin_finder
from tauraft.server.state_machine.registry import load_plugins


def without_ours(*, group: str) -> metadata.EntryPoints:
    found = metadata.distribution("pluggy").entry_points  # any package other than tauraft will do
    return found.select(group=group)


def test_a_frozen_program_loads_the_bundled_plugins_without_package_metadata(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without its bundled plugins, a frozen program's cluster would reject every call as an unknown command."""
    whole = load_plugins()
    monkeypatch.setattr(metadata, "entry_points", without_ours)
    frozen = load_plugins()
    assert frozen.supported() == whole.supported()
    assert frozen.packages == whole.packages


def test_the_locks_plugin_passed_in_alone_still_brings_semaphores_and_read_write_locks() -> None:
    found = plugin_finder.find_plugins([tauraft_plugins.locks], autoload=False)
    assert {fsm.fsm_name for fsm in found.fsms} == {"tauraft.locks", "tauraft.rwlocks", "tauraft.semaphores"}


@pytest.mark.parametrize("module", plugin_finder._ONLY_FSMS)
def test_the_plugins_that_call_each_skips_have_no_other_hook(module: str) -> None:
    assert [name for name in dir(import_module(module)) if name.startswith("tauraft_")] == ["tauraft_fsms"]
