"""What one process counts and reports about its state machine. None of it affects the replicated state."""

from __future__ import annotations

from collections.abc import Callable

from tauraft.server.state_machine.handlers.plugin_errors import Explanations
from tauraft.server.state_machine.timers.refused import RefusedTimer
from tauraft.util.logs import get_logger


class Counts:
    """The totals since the machine was created. Loading a snapshot does not reset them."""

    __slots__ = ("applied_bytes", "changed_rows", "evicted_records", "quota_refusals", "time_reads")

    def __init__(self) -> None:
        self.applied_bytes = 0  # the size of the applied entries, which estimates the size of their changes
        self.changed_rows = 0  # the number of rows that the applied entries have written
        self.quota_refusals = 0
        self.evicted_records = 0
        self.time_reads = 0  # how often query handlers have read the time (SAFETY 52)


class Diagnostics:
    """Passes the faults of plugins on to this process's log, to its status and to its callers."""

    __slots__ = ("explanations", "on_plugin_error", "on_refused_timer", "warnings")

    def __init__(self) -> None:
        self.explanations = Explanations()
        self.warnings: list[str] = []  # warnings about this process's plugins, for the status
        # Called with each exception from plugin code, after the rollback. It is only meant for logging.
        self.on_plugin_error: Callable[[BaseException], object] = lambda error: None
        self.on_refused_timer: Callable[[RefusedTimer], object] = lambda refused: None  # also only for logging

    def warn(self, warning: str) -> None:
        """Log a warning about this process's plugins once, and keep it for the status."""
        if warning not in self.warnings:
            self.warnings.append(warning)
            get_logger("tauraft.plugins").warning("%s", warning)
