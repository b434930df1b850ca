"""Warns about an ``upgrade`` method that would stop a cluster with large tables.

The tables of a test are small, so any iteration counts. The warning goes to standard error, from where the pytest plugin
repeats it. ``warnings.warn`` would fail test suites that run with ``-W error``.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable

from tauraft.server.state_machine import Machine
from tauraft.testing import _WARNING_PREFIX


def upgrade_warnings(machine: Machine) -> set[str]:
    """Return a warning for each ``upgrade`` method that has iterated over a table on ``machine``."""
    return {
        work.warning(name, version) for (name, version), work in machine.activation.upgrade_work.items() if work.read
    }


def print_warnings(warnings: Iterable[str]) -> None:
    for warning in sorted(warnings):
        print(_WARNING_PREFIX + warning, file=sys.stderr)
