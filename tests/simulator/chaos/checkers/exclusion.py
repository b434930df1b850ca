"""Checks mutual exclusion as an outside resource sees it: fencing tokens increase, and holders never overlap.

A worker calls ``acquired`` when it gets a lock. It calls ``gave_up`` when it releases the lock or when its local
deadline passes, whichever happens first. Between the two calls, no other worker may acquire the same lock.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft.errors import StaleToken
from tauraft.fencing import FencedResource


class TwoHolders(AssertionError):
    """Two workers held the same lock at the same time, or a fencing token did not increase."""


class Exclusion:
    def __init__(self) -> None:
        self._holder: dict[str, tuple[str, int]] = {}
        self._greatest: dict[str, int] = {}
        self.holds = 0

    def acquired(self, name: str, worker: str, token: int) -> None:
        holder = self._holder.get(name)
        if holder is not None:
            raise TwoHolders(f"{worker} got {name} with token {token} while {holder[0]} held it with {holder[1]}")
        if token <= self._greatest.get(name, 0):
            raise TwoHolders(f"{worker} got {name} with token {token}, not above {self._greatest[name]}")
        self._holder[name] = (worker, token)
        self._greatest[name] = token
        self.holds += 1

    def gave_up(self, name: str, worker: str, token: int) -> None:
        if self._holder.get(name) == (worker, token):
            del self._holder[name]


class OneChecks:
    """Checks that no two holds of one lock pass their ``check()`` at the same instant, and that tokens increase.

    It calls the check of each hold itself, so it also sees what a paused holder would find if it woke up now.
    """

    def __init__(self) -> None:
        self._checks: dict[int, Callable[[], bool]] = {}  # by token; a lost hold stays, because it must not revive
        self._resource = FencedResource()
        self._last_writer = 0  # the token of the last write that the resource accepted
        self.holds = 0

    def acquired(self, token: int, passes_check: Callable[[], bool]) -> None:
        if passes_check() and token <= (greatest := max(self._checks, default=0)):
            raise TwoHolders(f"a caller relies on token {token}, which is not above {greatest}")
        self._checks[token] = passes_check
        self.holds += 1
        self.observe()

    def write(self, token: int) -> None:
        """Write to a resource that checks fencing tokens, which must refuse stale writes and never the holder's."""
        try:
            self._resource.check(token)
        except StaleToken:
            if self._checks[token]():
                raise TwoHolders(f"the holder of token {token} passes check(), but its write was refused") from None
            return
        if token < self._last_writer:
            raise TwoHolders(f"a write with token {token} was accepted after one with token {self._last_writer}")
        self._last_writer = token

    def observe(self) -> None:
        passing = [token for token, passes_check in self._checks.items() if passes_check()]
        if len(passing) > 1:
            raise TwoHolders(f"the holders of the tokens {passing} all pass check()")
