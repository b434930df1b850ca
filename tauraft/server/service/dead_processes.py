"""Closes the sessions of processes that are proven to have exited (SAFETY 44, docs/internals/sessions.md).

Each process that uses this replica's data directory holds a byte-range lock on a file there for as long as it lives
(``storage.presence``). The process's sessions store a *presence id*, which names that lock. If the lock is free, the
process has exited.

A session is checked whenever it has no connection: at startup, and after its connection closes. The check is repeated
with exponential backoff until the session reconnects or ends. If a check finds that the process has exited, this module
proposes a command that closes the session.

At startup, new sessions from this host wait until the sessions of dead processes have been found and closed. A
restarted program therefore never blocks on the locks that it held when it was killed.

Before the first check, this module performs a linearizable read, so that the local state has every session that a
process could have used. The check may miss a session whose process died while opening it, but such a session holds
nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

import trio

from tauraft.server.replica import ServedReplica, confirm_read

FIRST_PAUSE_S: Final = 0.001  # an exiting process closes its sockets just before it releases its file locks
LONGEST_PAUSE_S: Final = 1.0


class DeadProcesses:
    """Polls the processes of disconnected sessions, and closes the sessions of those that have exited.

    ``has_ended`` reports whether the process with a given presence id has exited. It is None if there is no data
    directory, because an exit cannot be proven then. ``is_linked`` reports whether a session has a connection to this
    replica. ``close`` closes a session and must be idempotent.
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
        # The dead sessions that the check at startup has found, and that are not closed yet.
        self._left: set[int] | None = None if has_ended else set()
        self._waiting: list[Callable[[], object]] = []
        self._new_suspects = trio.Event()

    def when_over(self, begin: Callable[[], object]) -> None:
        """Register the callback ``begin``, to run when the cleanup at startup is over.

        The cleanup closes the sessions of processes that have exited. If it is already over, ``begin`` runs at once.
        """
        if self._left is not None and not self._left:
            begin()
        else:
            self._waiting.append(begin)

    def lost_link(self, sessions: Iterable[int], presence: str) -> None:
        if self._has_ended is not None and presence:
            self._suspects.update(dict.fromkeys(sessions, presence))
            self._new_suspects.set()

    def suspect_all(self) -> None:
        """Schedule a check of every session of this host, to find those whose process has exited.

        Call this when this member stops forwarding its clients' requests to another member. Sessions that were attached
        to the other member in the meantime may not have been reported to ``lost_link``, which normally starts a check.
        """
        if self._has_ended is not None:
            self._suspects.update(self._presences())
            self._new_suspects.set()

    def _presences(self) -> dict[int, str]:
        return self._replica.machine.sessions.presences(self._replica.roster.peer_id)

    def session_ended(self, session: int) -> None:
        self._suspects.pop(session, None)
        if self._left is not None and session in self._left:
            self._left.remove(session)
            self._begin_waiting()

    async def run(self) -> None:
        if self._has_ended is None:
            return
        await confirm_read(self._replica.intake)
        self._suspects = {**self._presences(), **self._suspects}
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
        """Close the disconnected sessions whose process has exited, and return their ids."""
        self._suspects = {s: presence for s, presence in self._suspects.items() if not self._is_linked(s)}
        ended = {presence for presence in set(self._suspects.values()) if has_ended(presence)}
        found = [session for session, presence in self._suspects.items() if presence in ended]
        for session in found:
            del self._suspects[session]
            self._close(session)
        return found
