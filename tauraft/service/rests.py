"""Avoids writing each keepalive of an unused session to the Raft log (SAFETY 48, docs/internals/idle.md).

A session can *rest* if it holds nothing, and nothing has happened in the cluster between two of its keepalives. Its
replica then proposes one ``Rest`` command, which extends the session's deadline by ``REST_NS``. While the session
rests, the replica answers its keepalives without writing to the log.

The replica repeats ``Rest`` every five minutes. It logs the keepalives again as soon as it receives a command, or any
command runs. It also does so if its own state may be outdated, for example after it misses two of the leader's
heartbeats, installs a snapshot, or learns that its data is wrong.

Only the plugins know whether a session holds or waits for a resource. To find out, the replica runs their
``@session_ended`` handlers and rolls back. If the handlers changed nothing, the session holds nothing. A waiting
command that is marked ``only_listens=True`` does not count. The other replicas read the result from the log, because a
faulty plugin could give each replica a different answer, and their session tables would then diverge (SAFETY 40).

If the keepalives of a resting session stop, its replica proposes ``EndRest``, which restores the normal deadline. If
the replica itself falls silent, the leader proposes ``EndRest`` instead (``Leadership.lapsed_rests``). If the whole
cluster stops, the replica proposes it after it has restarted and caught up.

A client does not notice that its session is resting, so this works for clients of every tauraft version.
``command_service`` receives the keepalives and sends the answers.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import trio

from tauraft.errors import TauraftError
from tauraft.limits import REST_NS, SECOND_NS
from tauraft.machine import levels
from tauraft.protocol.system import EndRest, KeepAlive, Rest
from tauraft.records import dataclass
from tauraft.replica import Replica, confirm_read

RETRY_NS: Final = SECOND_NS  # the time after which an ``EndRest`` that has had no effect is proposed again


@dataclass(slots=True)
class _Quiet:
    """Tracks a run of keepalives from one session, on one connection, during which the cluster state was unchanged."""

    link: int
    revision: int
    generation: int  # a snapshot can replace diverged rows without changing the revision
    heard_ns: int
    holds_nothing: bool | None = None  # None until the second keepalive
    rest_serial: int = 0  # the serial number of the keepalive that began the rest; 0 if a later one went to the log
    rest_until_ns: int = 0  # when that rest must be renewed


class Rests:
    """Decides which keepalives must be written to the log, and which this replica may answer by itself.

    While ``run`` is running, it also lets idle sessions expire when their keepalives stop.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica, self._machine, self._clock = replica, replica.machine, replica.clock_ns
        self._quiet: dict[int, _Quiet] = {}
        self._refused: dict[int, int] = {}  # by session: the connection on which one of its commands was refused
        self._due_ns = math.inf
        self._has_news = trio.Event()

    def answers_here(self, session_id: int, serial: int, link: int, *, is_busy: bool) -> bool:
        """Record a keepalive, and return whether it may be answered without a log entry.

        If the result is False, the caller must propose the keepalive to the Raft log as usual.

        ``link`` identifies the client's connection. ``is_busy`` says whether any client of this replica has a pending
        command, in which case the result is always False.
        """
        machine, now_ns = self._machine, self._clock()
        session, quiet = machine.sessions.get(session_id), self._quiet.get(session_id)
        if session is None or machine.level < levels.RESTS_SESSIONS:
            return False
        if _lapse_ns(now_ns, session.ttl_ns) < self._due_ns:
            self._has_news.set()
        # The first keepalive on a connection always goes to the log, because the client resends its commands after it.
        # So does any keepalive while this replica's rows are missing or diverged, because the rows cannot then show
        # that the session holds nothing.
        is_quiet = not is_busy and self._refused.get(session_id) != link and not self._replica.applying.is_in_doubt
        series = link, machine.revision, machine.generation
        if quiet is None or not is_quiet or (quiet.link, quiet.revision, quiet.generation) != series:
            self._quiet[session_id] = _Quiet(*series, now_ns)
            return False
        quiet.heard_ns = now_ns
        if (
            session.rest == (self._replica.peer_id, quiet.rest_serial)
            and session.is_resting(machine.now_ns)
            and now_ns < quiet.rest_until_ns
            and self._replica.is_up_to_date
        ):
            return True
        if quiet.holds_nothing is None:
            quiet.holds_nothing = machine.holds_nothing(session)
        if quiet.holds_nothing:
            quiet.rest_serial, quiet.rest_until_ns = serial, now_ns + REST_NS // 2
        return False

    def command_refused(self, session_id: int, link: int) -> None:
        """From now on, require a log entry for each keepalive that the session sends on the connection ``link``.

        Call this when this replica has refused a command that the session sent on ``link``.

        Skipping the log is safe only for a session that holds no lock or other resource. After a refusal, that is
        uncertain: the client may have sent the same command on an earlier connection, and that copy may still be
        applied.
        """
        self._refused[session_id] = link

    def session_ended(self, session_id: int) -> None:
        self._refused.pop(session_id, None)

    def commands(self, keepalives: Mapping[int, int]) -> list[KeepAlive | Rest]:
        """Return the commands that renew the sessions in ``keepalives``.

        ``keepalives`` maps each session id to the serial number of the session's latest keepalive.
        """
        renewed, resting = list[tuple[int, int]](), list[tuple[int, int, int]]()
        for session_id, serial in sorted(keepalives.items()):
            quiet = self._quiet.get(session_id)
            if quiet is not None and quiet.holds_nothing and quiet.rest_serial == serial:
                resting.append((session_id, serial, quiet.revision))
            else:
                renewed.append((session_id, serial))
        commands: list[KeepAlive | Rest] = [KeepAlive(tuple(renewed))] if renewed else []
        if resting:
            commands.append(Rest(self._replica.peer_id, tuple(resting)))
        return commands

    async def run(self) -> None:
        await confirm_read(self._replica)  # sessions may still be resting at this member from before its restart
        while True:
            self._has_news = trio.Event()
            self._due_ns = self._end_lapsed()
            with trio.move_on_after(max(0.0, (self._due_ns - self._clock()) / SECOND_NS) + 1e-6):
                await self._has_news.wait()

    def _end_lapsed(self) -> float:
        """Propose ``EndRest`` for resting sessions whose keepalives have stopped, and return when to check next.

        A resting session has an extended deadline. ``EndRest`` restores the normal deadline, so the session can expire.
        """
        machine, now_ns = self._machine, self._clock()
        lapsed, due_ns = [], math.inf
        silent_ns = {}
        for session_id, quiet in list(self._quiet.items()):
            session = machine.sessions.get(session_id)
            if session is not None and now_ns < (lapse_ns := _lapse_ns(quiet.heard_ns, session.ttl_ns)):
                due_ns = min(due_ns, lapse_ns)
            elif session is not None and session.is_resting(machine.now_ns) and self._is_here(session.rest):
                silent_ns[session_id] = now_ns - quiet.heard_ns
            else:
                del self._quiet[session_id]
        for session, peer_id, serial in machine.sessions.resting(machine.now_ns):
            if peer_id == self._replica.peer_id and (session.id in silent_ns or session.id not in self._quiet):
                lapsed.append((session.id, serial, silent_ns.get(session.id, 0)))
        if not lapsed:
            return due_ns
        with suppress(TauraftError):  # there is no leader, or the queue is full
            self._replica.propose_system(EndRest(tuple(lapsed)))
        return min(due_ns, now_ns + RETRY_NS)

    def _is_here(self, rest: tuple[str, int] | None) -> bool:
        return rest is not None and rest[0] == self._replica.peer_id


def _lapse_ns(heard_ns: int, ttl_ns: int) -> int:
    """Return when a session's next keepalive is overdue. A client sends one at least every half TTL."""
    return heard_ns + ttl_ns * 3 // 4
