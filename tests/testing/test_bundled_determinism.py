"""Every member runs the bundled plugins' handlers, so their results must not depend on the process."""

import os
import subprocess
import sys
from dataclasses import replace
from hashlib import sha256
from importlib import import_module
from pathlib import Path

import pytest

from tauraft.fsm import Command
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.server.state_machine import registry_of
from tauraft.testing import check_fsm
from tauraft.testing.fsm_rules import Referee


def print_digests():
    """Print a digest of the answers and rows that ``check_fsm`` gets from each bundled state machine."""
    integrations = [
        getattr(import_module(f"tauraft_integrations.{name.lower()}"), name) for name in ("Windows", "Znodes")
    ]
    registry = registry_of(replace(find_plugins(autoload=False), omits_bundled=True))
    bundled = [registry.class_of(name, entry.version) for name, entry in registry.catalog.items()]
    results = []
    Referee.finish = lambda self: results.append((self._player.replica.results, self._player.replica.state))
    for fsm in [*bundled, *integrations]:
        if any(issubclass(kind, Command) and not kind.by_timer for kind in fsm.messages()):
            check_fsm(fsm, examples=4, unreached="ignore")
            print(fsm.fsm_name, sha256(repr(results).encode()).hexdigest())
            results.clear()


def digests(hash_seed, time_zone):
    return subprocess.check_output(
        [sys.executable, "-c", f"import {__name__} as test; test.print_digests()"],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "PYTHONHASHSEED": hash_seed, "TZ": time_zone},
        text=True,
    ).splitlines()


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.timeout(600)
def test_bundled_plugins_depend_neither_on_the_order_of_a_set_nor_on_the_time_zone():
    first = digests("1", "UTC0")
    assert len(first) > 10
    assert digests("2", "IST-5:30") == first
