"""Tells plugins when a session that they await has been heard from (SAFETY 108).

A plugin lists the sessions that it awaits in some of its tables (``FsmOptions.awaits_sessions``), so this module has no
replicated state of its own. ``server.service.keepalives`` asks the clients for their keepalives.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from tauraft.fsm import FSM, Table
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.declarations.options import FsmOptions
from tauraft.fsm.tables import ABSENT
from tauraft.protocol.delegation import Attempt
from tauraft.server.state_machine.notifications import Notifications
from tauraft.server.state_machine.runner import Runner

_ATTEMPT: Final = (Attempt.fsm, Attempt.tag)


class RollCalls:
    """Passes keepalives on to the plugins that await them, and tells the replica when to ask for keepalives."""

    def __init__(self, runner: Runner, notifications: Notifications) -> None:
        self._runner = runner
        self._state = runner.state
        self._notifications = notifications
        # Every entry looks at these tables, so they are only collected again when the plugins have changed.
        self._tables: Sequence[Table[Any, Any]] = ()
        self._fsms: dict[str, FSM] | None = None
        self._woken = 0

    def hear(self, renewed: Sequence[int]) -> None:
        """Notify the plugins that await one of the sessions that a command has just renewed."""
        runner, state = self._runner, self._state
        for name in sorted(state.fsms):
            tables = _awaited_by(state.fsms[name])
            # A plugin that cannot run now hears of a later keepalive.
            if any(tables) and name != state.paused and runner.why_suspended(name) is None:
                alive = sorted({*renewed, *self._callers_of(renewed)})
                if heard := [session for session in alive if any(next(one.under(session), None) for one in tables)]:
                    self._notifications.tell_heard(state.fsms[name], heard)

    def _callers_of(self, gateways: Iterable[int]) -> Iterator[int]:
        """Yield the detached sessions that wait through one of ``gateways``, unless their own renewal is overdue."""
        runner, state = self._runner, self._state
        for gateway in filter(None, map(state.sessions.get, gateways)):
            for ticket in gateway.tickets.values():
                if names_of(ticket.payload) == _ATTEMPT:
                    attempt = runner.registry.decode(ticket.payload)
                    assert isinstance(attempt, Attempt)
                    caller = state.sessions.get(attempt.session)
                    if caller is not None and caller.expires_ns - state.now_ns >= caller.ttl_ns // 2:
                        yield caller.id

    def is_any_awaited(self) -> bool:
        runner, state = self._runner, self._state
        if self._fsms is not state.fsms or self._woken != runner.woken:
            self._fsms, self._woken = state.fsms, runner.woken
            self._tables = [table for fsm in state.fsms.values() for table in _awaited_by(fsm)]
        return any(self._tables)

    def is_due(self) -> bool:
        """Return whether the current entry has made a plugin await another session. This decides nothing replicated."""
        if not self.is_any_awaited():
            return False
        names = {table.name for table in self._tables}
        changes: Iterable[Any] = (change for frame in self._runner.changes for change in frame.changes)
        return any(name in names and old is ABSENT for name, _, old, _ in changes)


def _awaited_by(fsm: FSM) -> list[Table[Any, Any]]:
    option = FsmOptions(type(fsm)).awaits_sessions
    return [] if option is None else [getattr(fsm, name) for name in option[:-1]]
