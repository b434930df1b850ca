"""Checks mutual exclusion as an outside resource sees it: fencing tokens increase, and holders never overlap.

A worker calls ``acquired`` when it gets a lock. It calls ``gave_up`` when it releases the lock or when its local
deadline passes, whichever happens first. Between the two calls, no other worker may acquire the same lock.
"""

from __future__ import annotations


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
