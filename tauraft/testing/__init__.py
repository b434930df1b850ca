"""Tools for testing applications and plugins.

- ``MemoryCluster`` and ``AsyncMemoryCluster`` are single-member clusters in memory, whose time the test controls. The
  pytest fixture ``tauraft_cluster`` provides one.
- ``SimulatedCluster`` runs several replicas on a simulated network. A test can kill and partition them, and
  deploy an edited plugin.
- ``check_fsm`` runs generated commands on a state machine, and finds crashes and state outside its tables.
- ``check_log_store`` and ``check_transport`` check a custom log store or transport against tauraft's requirements.

Each name is imported when it is first used.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tauraft.testing._blocking import MemoryCluster as MemoryCluster
    from tauraft.testing.fsm_check import FSMViolation as FSMViolation, Scenario as Scenario, check_fsm as check_fsm
    from tauraft.testing.fsm_coverage import FSMReport as FSMReport
    from tauraft.testing.log_store_suite import check_log_store as check_log_store
    from tauraft.testing.memory_cluster import AsyncMemoryCluster as AsyncMemoryCluster
    from tauraft.testing.rolling_upgrade import UpgradeFailed as UpgradeFailed
    from tauraft.testing.simulated_cluster import SimulatedCluster as SimulatedCluster
    from tauraft.testing.transport_suite import check_transport as check_transport

_REPORT_PREFIX = "check_fsm: "  # starts each line that check_fsm prints, so that the pytest plugin can find it
_WARNING_PREFIX = "tauraft.testing: warning: "  # the same for warnings about an ``upgrade`` method
_HOMES = {
    "AsyncMemoryCluster": "memory_cluster",
    "FSMReport": "fsm_coverage",
    "FSMViolation": "fsm_check",
    "MemoryCluster": "_blocking",
    "Scenario": "fsm_check",
    "SimulatedCluster": "simulated_cluster",
    "UpgradeFailed": "rolling_upgrade",
    "check_fsm": "fsm_check",
    "check_log_store": "log_store_suite",
    "check_transport": "transport_suite",
}

__all__ = [
    "AsyncMemoryCluster",
    "FSMReport",
    "FSMViolation",
    "MemoryCluster",
    "Scenario",
    "SimulatedCluster",
    "UpgradeFailed",
    "check_fsm",
    "check_log_store",
    "check_transport",
]


def _export(name: str) -> Any:
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{home}"), name)


if not TYPE_CHECKING:  # type checkers accept any name in a module that has ``__getattr__``
    __getattr__ = _export
