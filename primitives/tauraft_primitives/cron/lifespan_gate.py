"""Decides which cron runs may begin in a process whose application is starting or stopping (SAFETY 103).

Startup and shutdown code may wait for a job that it has triggered or created, so such a job is *exempt*. Without a
lifespan, the application always counts as up.
"""

from __future__ import annotations

from tauraft.handle import ApplicationPhase


class Admission:
    def __init__(self) -> None:
        self.enter("up")

    def enter(self, phase: ApplicationPhase) -> None:
        self.phase = phase
        self.functions: set[str] = set()  # those of the exempt jobs
        self._jobs: set[str] = set()
        self._blocked_at_s = float("inf")

    @property
    def is_up(self) -> bool:
        return self.phase == "up"

    @property
    def is_stopping(self) -> bool:
        return self.phase in ("draining", "shutdown")

    @property
    def may_exempt(self) -> bool:
        return self.phase in ("startup", "shutdown")

    def exempt(self, job: str, function: str) -> None:
        if self.may_exempt:
            self._jobs.add(job)
            self.functions.add(function)

    def blocked_for_s(self, now_s: float) -> float:
        """Record that other runs may be in the way of an exempt one. Return the time since that first happened."""
        self._blocked_at_s = min(self._blocked_at_s, now_s)
        return now_s - self._blocked_at_s

    def offers(self, function: str) -> bool:
        """Return whether this process registers ``function``, so that the cluster assigns its runs here."""
        return self.is_up or function in self.functions

    def admits(self, job: str) -> bool:
        return self.is_up or job in self._jobs
