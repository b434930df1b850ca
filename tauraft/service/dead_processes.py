"""Ends the sessions of processes that are proven to have ended (SAFETY 44, docs/internals/sessions.md).

Each process that uses this replica's data directory has a *presence* there (``storage.presence``), which its sessions name. Sessions
without a link are *suspects*: at the start all of them, since the process that ran the replica before has ended or handed it over; later
those whose link closed. Suspects are checked, less and less often, until they have a link again, the cluster has ended them, or their
process is proven to have ended: then a command in the log closes them.

New sessions of this host wait until the first check is done and the sessions that it found are closed (``when_over``): so a program that
starts again never meets the locks that it held when it was killed. That check comes after a read that a quorum confirmed. So it finds every
session that its process knew to be open; one that its process did not know of holds nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import trio

from tauraft.replica import ServedReplica, confirm_read

FIRST_PAUSE_S: Final = 0.001  # a process that ends closes its sockets a moment before it frees its file locks
LONGEST_PAUSE_S: Final = 1.0


class DeadProcesses:
    """``has_ended``: whether the process of a presence has ended; None without a data directory, where that cannot be
    proven.

    ``is_linked``: does a session have a link here? ``close``: ends a session; it may be called repeatedly.
    """

    def __init__(
        self,
        replica: ServedReplica,
        has_ended: Callable[[str], bool] | None,
        *,
        is_linked: Callable[[int], bool],
        close: Callable[[int], object],
    ) -> None:
        self._replica = replica
        self._has_ended = has_ended
        self._is_linked = is_linked
        self._close = close
        self._suspects: dict[int, str] = {}
        # Found by the first check, and not closed yet.
        self._left: set[int] | None = None if has_ended else set()
        self._waiting: list[Callable[[], object]] = []
        self._new_suspects = trio.Event()

    def when_over(self, begin: Callable[[], object]) -> None:
        """Call ``begin`` once the sessions that the first check found are closed; at once if they are."""
        if self._left is not None and not self._left:
            begin()
        else:
            self._waiting.append(begin)

    def lost_link(self, sessions: Iterable[int], presence: str) -> None:
        if self._has_ended is not None and presence:
            self._suspects.update(dict.fromkeys(sessions, presence))
            self._new_suspects.set()

    def session_ended(self, session: int) -> None:
        self._suspects.pop(session, None)
        if self._left is not None and session in self._left:
            self._left.remove(session)
            self._begin_waiting()

    async def run(self) -> None:
        if self._has_ended is None:
            return
        await confirm_read(self._replica)
        self._suspects = {**self._replica.presences(), **self._suspects}
        self._left = set(self._look(self._has_ended))
        self._begin_waiting()
        pause_s = FIRST_PAUSE_S
        while True:
            with trio.move_on_after(pause_s if self._suspects else float("inf")):
                await self._new_suspects.wait()
            pause_s = FIRST_PAUSE_S if self._new_suspects.is_set() else min(2 * pause_s, LONGEST_PAUSE_S)
            self._new_suspects = trio.Event()
            self._look(self._has_ended)

    def _begin_waiting(self) -> None:
        if not self._left:
            waiting, self._waiting = self._waiting, []
            for begin in waiting:
                begin()

    def _look(self, has_ended: Callable[[str], bool]) -> list[int]:
        """Close the sessions whose process has ended; returns them."""
        self._suspects = {s: presence for s, presence in self._suspects.items() if not self._is_linked(s)}
        ended = {presence for presence in set(self._suspects.values()) if has_ended(presence)}
        found = [session for session, presence in self._suspects.items() if presence in ended]
        for session in found:
            del self._suspects[session]
            self._close(session)
        return found
