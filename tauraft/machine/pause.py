"""Postpones everything that would change a plugin while its rows are being migrated, and catches up later (SAFETY 64).

Three queues hold the postponed work. They are emptied in this order, so that the plugin sees what it would see after an
outage of the cluster:

1. Calls of ``@withdraws`` and ``@session_ended`` handlers. The sessions themselves end on time.
2. Timers that have become due.
3. Commands. Each waits in its session, so timeouts, withdrawals and retries work as usual.

``Runner`` notices that a command needs the paused plugin, even through a transaction or another plugin's handler.
If the timer of another plugin needs the paused one, that plugin is *overdue*, and its callers wait too. ``activation``
begins and ends the pause.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Final

from tauraft.fsm import FSM, Message, Table
from tauraft.fsm.codec import INT_MAX, names_of
from tauraft.machine.hold_off import HoldOffRunner
from tauraft.machine.runner import POSTPONED, Result
from tauraft.machine.session_runner import MAX_PORTIONS
from tauraft.machine.sessions import Outcome, StoredState
from tauraft.machine.tables import MissedCall, PostponedCall, PostponedCommand, TimerRow
from tauraft.names import SYSTEM
from tauraft.protocol import TRY_NS
from tauraft.protocol.system import Deferred, RunDeferred

_DEFERRED: Final = (Deferred.fsm, Deferred.tag)


class PauseRunner(HoldOffRunner):
    """The part of ``Machine`` that postpones the work of a paused plugin."""

    def stored(self, session_id: int, sequence: int) -> Outcome | StoredState:
        found = super().stored(session_id, sequence)
        session = self.sessions.get(session_id) if self.paused else None
        if found is StoredState.WAITING and session and names_of(session.tickets[sequence].payload) == _DEFERRED:
            return StoredState.POSTPONED
        return found

    def _execute_or_defer(self, message: Message[Any], payload: bytes, session_id: int, sequence: int) -> Result:
        result = super()._execute_or_defer(message, payload, session_id, sequence)
        if result is not POSTPONED:
            return result
        self._append(self.system.postponed_commands, PostponedCommand(session_id, sequence))
        return None, self.registry.encode(Deferred(payload)), True

    def _limit_wait(self, session_id: int, sequence: int, wait_ns: int) -> None:
        # A command that must not wait for a grant has not been refused one yet, so it waits until it has run.
        last = self.system.postponed_commands.last() if wait_ns == TRY_NS else None
        if last is not None and (last[1].session, last[1].sequence) == (session_id, sequence):
            tried = replace(last[1], is_try=True)
            self._in_own_scope(partial(self.system.postponed_commands.__setitem__, last[0], tried))
        else:
            super()._limit_wait(session_id, sequence, wait_ns)

    def _undo_grant(
        self, session_id: int, sequence: int, payload: bytes | None, revision: int, *, has_ended: bool = False
    ) -> None:
        assert payload is not None
        if self.paused and names_of(payload)[0] == self.paused:
            self._append(self.system.postponed_calls, PostponedCall(session_id, sequence, payload, revision, has_ended))
        else:
            super()._undo_grant(session_id, sequence, payload, revision, has_ended=has_ended)

    def _tell_ended(self, fsm: FSM, session_id: int) -> bool:
        if fsm.fsm_name != self.paused:
            return super()._tell_ended(fsm, session_id)
        if fsm.session_ended_handlers() or (self.successor is not None and self.successor.new.session_ended_handlers()):
            self._append(self.system.postponed_calls, PostponedCall(session_id))
        return False

    def _run_timer(self, timer: TimerRow, message: Message[Any] | None) -> None:
        """Run ``message``, the command of a plugin's timer that has just become due, or set the timer aside."""
        if self._why_suspended(timer.fsm) is not None:
            self._park(timer)
        elif message is not None and self._execute(message, None, 0) is POSTPONED:
            # The timer keeps its name, so that the work that runs before it can still cancel or replace it.
            self._park(timer)
            self._in_own_scope(partial(self.system.postponed_timers.__setitem__, self.timers.order, None))
            self._in_own_scope(partial(self.system.overdue.__setitem__, timer.fsm, None))
        self._deliver_effects()

    def _park(self, timer: TimerRow) -> None:
        self._in_own_scope(partial(self.timers.schedule, timer.fsm, timer.key, INT_MAX, timer.payload, False))

    def _append(self, queue: Table[int, Any], row: object) -> None:
        last = queue.last()
        self._in_own_scope(partial(queue.__setitem__, 0 if last is None else last[0] + 1, row))

    def _catch_up(self, name: str, steps: int) -> None:
        """Do up to ``steps`` pieces of the work that was postponed for the plugin ``name``."""
        system, self.paused = self.system, ""
        for _ in range(steps):
            if (call := system.postponed_calls.first()) is not None:
                if self._make_call(name, call[1]) and call[1].portions < MAX_PORTIONS:
                    again = replace(call[1], portions=call[1].portions + 1)
                    self._in_own_scope(partial(system.postponed_calls.__setitem__, call[0], again))
                    break  # the handler has done as much as fits into one entry
                self._in_own_scope(partial(system.postponed_calls.pop, call[0]))
            elif (timer := system.postponed_timers.first()) is not None:
                self._in_own_scope(partial(system.postponed_timers.pop, timer[0]))
                if (row := system.timers.get((INT_MAX, timer[0]))) is not None:
                    self._in_own_scope(partial(self.timers.cancel, row.fsm, row.key))
                    self._run_timer(row, self._kept(row.payload))
            elif (command := system.postponed_commands.first()) is not None:
                self._in_own_scope(partial(system.postponed_commands.pop, command[0]))
                self._run_postponed(command[1])
            else:
                break
        if not system.postponed_timers:
            self._in_own_scope(system.overdue.clear)
        self.paused = name

    def _make_call(self, name: str, call: PostponedCall) -> bool:
        """Call a handler of the plugin ``name``, and return whether it has to be called again."""
        fsm = self._fsms.get(name)
        self.revision += 1
        if fsm is None:
            return False  # the plugin was retired
        if call.payload:
            self._undo_grant(call.session, call.sequence, call.payload, call.revision, has_ended=call.has_ended)
            return False
        if self._why_suspended(name) is not None:
            self._note_missed(MissedCall(name, call.session))
            return False
        return self._tell_ended(fsm, call.session)

    def _run_postponed(self, command: PostponedCommand) -> None:
        self.tables.writer = SYSTEM
        self._run_deferred(RunDeferred(command.session, command.sequence))
        session = self.sessions.get(command.session)
        if command.is_try and session is not None and command.sequence in session.tickets:
            super()._limit_wait(command.session, command.sequence, TRY_NS)
