"""Keeps a restored or recovered cluster from granting holds while a client of the old cluster may rely on its own.

The *hold-off* lasts as long as one system timer exists. Until that timer fires, a command that takes a hold, such as a
lock, is rolled back and *deferred*. Its caller waits as it would for a lock that is taken, so timeouts, withdrawals and
retries work as usual. ``postponed`` keeps the deferred commands.

Plugins need no code for this. SAFETY 55 has the argument and the limits, and ``node.new_cluster`` begins the hold-off.
`tauraft heal` and a rival that answers (SAFETY 111) prolong it, or begin one in a cluster whose sessions have holds.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Final

from tauraft.fsm import FSM, Message
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.declarations.options import FsmOptions
from tauraft.fsm.holds import IssuesTokens
from tauraft.limits import SECOND_NS
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Tick, Transaction
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.postponed import PostponedWork
from tauraft.server.state_machine.runner import Raised, Result, Runner
from tauraft.util.names import SYSTEM

# The longest default TTL of a session, which is that of a detached session. A backup does not show the sessions that
# were opened after it, so the hold-off lasts this long even if the backup has no sessions.
MIN_DEFAULT_NS: Final = 15 * SECOND_NS
HOLD_OFF: Final = (SYSTEM, "hold-off")  # the owner and the key of the timer that ends the hold-off


class HoldOff:
    """Owns the timer of the hold-off, and decides which commands take holds."""

    def __init__(self, runner: Runner, postponed: PostponedWork) -> None:
        self._runner = runner
        self._state = runner.state
        self._postponed = postponed
        self._registry = runner.registry
        self._tables = runner.state.tables
        self._sessions = runner.state.sessions
        self._system = runner.state.system
        self._timers = runner.state.timers

    @property
    def ends_ns(self) -> int | None:
        """The cluster time at which the hold-off ends, or None if the cluster grants holds."""
        place = self._system.timer_places.get(HOLD_OFF)
        return None if place is None else place.deadline_ns

    def needed_ns(self) -> int:
        """Return the default hold-off for a new cluster that begins from this state, before its sessions are ended."""
        left_ns = (self.ends_ns or 0) - self._state.now_ns
        return max(MIN_DEFAULT_NS, left_ns, *(session.ttl_ns for session in self._sessions))

    def begin(self, duration_ns: int) -> None:
        """Grant no hold for ``duration_ns``, in place of any earlier hold-off."""
        self._runner.in_own_scope(partial(self._timers.cancel, *HOLD_OFF))
        if duration_ns:
            ends_ns, payload = self._state.now_ns + duration_ns, self._registry.encode(Tick())
            self._runner.in_own_scope(partial(self._timers.schedule, *HOLD_OFF, ends_ns, payload))

    def prolong(self, duration_ns: int) -> None:
        """Grant no hold for at least ``duration_ns``. A deferred command that is due earlier is then deferred again."""
        if self._state.now_ns + duration_ns > (self.ends_ns or 0):
            self.begin(duration_ns)

    def shorten(self, duration_ns: int) -> None:
        """Grant holds again after at most ``duration_ns``, beginning with the deferred commands."""
        until_ns = self._state.now_ns + duration_ns
        if until_ns < (self.ends_ns or 0):
            self.begin(duration_ns)
            self._runner.in_own_scope(partial(self._postponed.move_deferred, self.ends_ns or until_ns))

    def run_or_defer(self, payload: bytes, message: Message[Any], session_id: int, sequence: int) -> Result:
        """Run a command during the hold-off. If it takes a hold, roll it back and defer it."""
        runner, state = self._runner, self._state
        # A session from before the hold-off must be able to renew and release its holds, so only tokens count for it.
        exempt = [name for name in _plugins_of(message) if self._already_holds(name, session_id)]
        first, journal_start, mark = state.revision + 1, len(self._tables.journal), runner.begin()
        result = runner.run_command(message, session_id, sequence)
        revision = runner.context.revision
        written = {table.owner for table in self._tables.journal[journal_start::3]}
        fsms = [fsm for name, fsm in state.fsms.items() if name in written]
        if result[0] is None:
            must_wait = any(map(has_holds, fsms))
        else:
            must_wait = self.has_issued_token(first) or self._may_hold(fsms, session_id, exempt)
        if not must_wait:
            runner.context.revision = revision  # the dry run in ``_may_hold`` has used the context
            self._tables.commit()
            return result
        runner.undo(mark)
        state.revision = runner.context.revision = first
        return self._postponed.defer(payload, session_id, sequence, self._system.timer_places[HOLD_OFF].deadline_ns)

    def has_issued_token(self, first: int) -> bool:
        """Return whether the running command, which began at revision ``first``, has issued a valid fencing token.

        A command that serves a caller who has been waiting since before the hold-off does not count. Otherwise releasing a
        lock or putting an item into a queue would time out.
        """
        runner, state = self._runner, self._state
        if state.level >= levels.PROLONGS_HOLD_OFF and any(
            kind is AnswerKind.VALUE and (fsm := runner.wake(waiting.fsm)) is not None and has_holds(fsm)
            for _, waiting, kind, _ in runner.effects
        ):
            return False
        return any(map(runner.is_held, range(first, state.revision + 1)))

    def _already_holds(self, name: str, session_id: int) -> bool:
        runner, state = self._runner, self._state
        if state.level < levels.PROLONGS_HOLD_OFF or name == state.paused or (fsm := runner.wake(name)) is None:
            return False
        found = runner.attempt(runner.would_release, [fsm], session_id)
        if isinstance(found, Raised):
            found.release()
            return False
        self._tables.rollback()
        return found

    def _may_hold(self, fsms: list[FSM], session_id: int, exempt: list[str]) -> bool:
        granting = [
            fsm for fsm in fsms if fsm.fsm_name not in exempt and not FsmOptions(type(fsm)).only_registers_sessions
        ]
        return self._runner.may_hold(granting, session_id)


def _plugins_of(message: Message[Any]) -> list[str]:
    parts = message.commands if isinstance(message, Transaction) else ()
    return sorted({names_of(part)[0] for part in parts}) or [message.fsm]


def has_holds(fsm: FSM) -> bool:
    return isinstance(fsm, IssuesTokens) or bool(fsm.session_ended_handlers())
