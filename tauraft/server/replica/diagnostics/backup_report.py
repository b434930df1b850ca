"""Holds what a member knows about the automatic backups, for its status and metrics. ``node.backups`` fills it in."""

from __future__ import annotations

from tauraft.limits import SECOND_NS
from tauraft.server.replica.clock import Clock


class BackupReport:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.newest_at_s: float | None = None  # the wall time of this cluster's newest backup, if one is known
        self.failures = 0
        self.problems: dict[str, str] = {}  # the warnings that currently apply, by subject

    @property
    def age_s(self) -> float | None:
        return None if self.newest_at_s is None else max(0.0, self._clock.wall_ns() / SECOND_NS - self.newest_at_s)
