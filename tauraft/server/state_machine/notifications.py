"""Notifies plugins that a command was withdrawn, a session has ended or was heard from, or the level has risen.

A notification calls the plugin's ``@withdraws`` or ``@session_ended`` handlers. It is queued while the plugin is paused
(``postponed``) or suspended (``System.missed_calls``). It is also queued there if this leader's code cannot read the
command or a row that the handler needs, and then waits for a leader that can (SAFETY 115).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

import msgpack

from tauraft.errors import Refused
from tauraft.fsm import FSM, Ticket
from tauraft.fsm.declarations.options import FsmOptions
from tauraft.fsm.tables.kept import needs_other_code
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.postponed import PostponedWork
from tauraft.server.state_machine.runner import Raised, Runner
from tauraft.server.state_machine.sessions.answers import Answers
from tauraft.server.state_machine.tables import MissedCall, PostponedCall
from tauraft.util.names import SYSTEM

MAX_PORTIONS: Final = 10_000  # the most calls of @session_ended for one session when a suspended plugin resumes
MAX_RETRIED: Final = 100  # by one command


class Notifications:
    """Calls the handlers that have no caller, and keeps the calls that suspended plugins miss."""

    def __init__(self, runner: Runner, answers: Answers, postponed: PostponedWork) -> None:
        self._runner = runner
        self._state = runner.state
        self._answers = answers
        self._postponed = postponed
        self._tables = runner.state.tables
        self._system = runner.state.system
        self._unreadable: set[MissedCall] = set()  # the queued calls that this process has failed to make

    def tell_ended(self, fsm: FSM, session_id: int) -> bool:
        """Call a plugin's ``@session_ended`` handlers. Return True if they have more to release in another call."""
        runner, state = self._runner, self._state
        if fsm.fsm_name == state.paused:
            row, successor = self._system.migrations[state.paused], state.successor
            will_handle = row.handles_ends if row.trial else successor and successor.new.session_ended_handlers()
            if fsm.session_ended_handlers() or will_handle:
                is_harmless = state.level >= levels.READS_PAST_ENDS and not runner.may_hold([fsm], session_id)
                self._tables.writer = SYSTEM
                self._postponed.add_call(PostponedCall(session_id, is_harmless=is_harmless))
            return False
        call = MissedCall(fsm.fsm_name, session_id)
        answers = [
            self._guarded(
                fsm.fsm_name, None, 0, partial(runner.guarded(fsm, handler), fsm, session_id, runner.context), call
            )
            for handler in fsm.session_ended_handlers()
        ]
        return state.level >= levels.ENDS_IN_PORTIONS and any(answer is True for answer in answers)

    def tell_withdrawn(
        self, session_id: int, sequence: int, payload: bytes, revision: int, *, has_ended: bool = False
    ) -> None:
        """Call the ``@withdraws`` handler for ``payload``, which is an encoded command of a plugin."""
        runner, state = self._runner, self._state
        owner = msgpack.unpackb(payload)[0]
        if state.paused and owner == state.paused:
            self._postponed.add_call(PostponedCall(session_id, sequence, payload, revision, has_ended))
            return
        call = MissedCall(owner, session_id, sequence, payload, revision)
        if runner.why_suspended(owner) is not None:
            self.note_missed(call)
            return
        try:
            message = runner.decode_waiting(payload)
        except Refused:
            self._keep_for_other_code(call)
            return
        handler = None if message is None else runner.withdraw_handler(message)
        if message is not None and handler is not None:
            ticket: Ticket[Any] = Ticket(session_id, sequence, revision)
            fsm = state.fsms[message.fsm]
            caller, run = None if has_ended else session_id, runner.guarded(fsm, handler)
            self._guarded(message.fsm, caller, sequence, lambda: run(fsm, message, ticket, runner.context), call)

    def tell_heard(self, fsm: FSM, sessions: Sequence[int]) -> None:
        """Tell a plugin that ``sessions``, which it awaits, have been heard from (``roll_calls``)."""
        option = FsmOptions(type(fsm)).awaits_sessions
        assert option is not None
        self._state.revision += 1
        self._guarded(fsm.fsm_name, None, 0, partial(getattr(fsm, option[-1]), sessions, self._runner.context))

    def tell_level(self, before: int) -> None:
        """Call the methods that bundled plugins have declared for the levels above ``before``, up to the current one."""
        runner, state = self._runner, self._state
        for name, fsm in sorted(state.fsms.items()):
            for method, level in FsmOptions(type(fsm)).called_at_level.items():
                if before < level <= state.level and runner.why_suspended(name) is None:
                    self._guarded(name, None, 0, partial(getattr(fsm, method), runner.context))

    def tell_postponed(self, name: str, call: PostponedCall) -> bool:
        """Call a handler of the plugin ``name``, and return whether it has to be called again."""
        fsm = self._state.fsms.get(name)
        self._state.revision += 1
        if fsm is None:
            return False  # the plugin was retired
        if call.payload:
            self.tell_withdrawn(call.session, call.sequence, call.payload, call.revision, has_ended=call.has_ended)
            return False
        if self._runner.why_suspended(name) is not None:
            self.note_missed(MissedCall(name, call.session))
            return False
        return self.tell_ended(fsm, call.session) and call.portions < MAX_PORTIONS

    def has_missed(self, call: MissedCall) -> bool:
        # The search begins with the newest call, because the session's previous batch was only a moment ago.
        return any(queued == call for _, queued in self._system.missed_calls.range(reverse=True))

    def note_missed(self, call: MissedCall) -> None:
        last = self._system.missed_calls.last()
        place = 0 if last is None else last[0] + 1
        self._runner.in_own_scope(lambda: self._system.missed_calls.__setitem__(place, call))

    def tell_missed(self, fsm: FSM) -> None:
        """Deliver the notifications that a plugin missed while it was suspended, and reschedule its overdue timers."""
        self.make_missed_calls(fsm.fsm_name)
        self.unpark(fsm.fsm_name)

    def make_missed_calls(self, name: str) -> None:
        for place, call in [(place, call) for place, call in self._system.missed_calls.items() if call.fsm == name]:
            self._make_missed(place, call)

    def unpark(self, name: str) -> None:
        self._runner.in_own_scope(lambda: self._postponed.unpark(name))

    def retriable(self) -> list[tuple[int, MissedCall]]:
        """Return some of the calls that other code could not make, and that this process has not tried yet."""
        untried = (
            (place, call)
            for place, call in self._system.missed_calls.items()
            if call not in self._unreadable and self._runner.why_suspended(call.fsm) is None
        )
        return list(islice(untried, MAX_RETRIED))

    def retry_missed(self) -> None:
        """Make the ``retriable`` calls. The result depends on this process's code, so only a leader may call this."""
        for place, call in self.retriable():
            self._state.revision += 1
            self._make_missed(place, call)

    def _make_missed(self, place: int, call: MissedCall) -> None:
        self._runner.in_own_scope(partial(self._system.missed_calls.__delitem__, place))
        if call.payload:
            self.tell_withdrawn(call.session, call.sequence, call.payload, call.revision, has_ended=True)
            return
        for _ in range(MAX_PORTIONS):
            if not self.tell_ended(self._state.fsms[call.fsm], call.session):  # it may have woken
                break

    def _keep_for_other_code(self, call: MissedCall) -> None:
        self._unreadable.add(call)
        if not self.has_missed(call):
            self.note_missed(call)

    def _guarded(
        self, fsm: str, session: int | None, sequence: int, run: Callable[[], object], call: MissedCall | None = None
    ) -> object:
        """Run a ``@withdraws`` or ``@session_ended`` handler, which has no caller to report an error to.

        If the handler raises, its changes are rolled back and the cluster continues. If it has needed other code, ``call``
        is queued.
        """
        runner, state = self._runner, self._state

        def react() -> object:
            self._tables.writer = fsm
            runner.context.enter(fsm, session, sequence, state.revision, None)
            return runner.monitor.call(fsm, "withdraws" if sequence else "session_ended", run)

        runner.trace.note_run(fsm)
        returned = runner.attempt(react)
        if isinstance(returned, Raised):
            if call is not None and state.level >= levels.LOGS_EFFECTS and needs_other_code(returned.error):
                self._keep_for_other_code(call)
            returned.release()
        else:
            runner.finish_scope(0, session)
        self._answers.deliver_effects()
        return returned
