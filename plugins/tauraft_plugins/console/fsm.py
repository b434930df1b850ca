"""The state machine that stores the console's sign-in codes and browser sessions (docs/internals/console.md)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, ClassVar, Final

from tauraft.fsm import FSM, Command, Context, Table, answers, applies, session_ended
from tauraft_primitives.console.messages import (
    CONSOLE,
    Admit,
    AdmitOperator,
    Enter,
    Expire,
    IsAdmitted,
    Leave,
    Serve,
    Serving,
    Visitor,
    WhereServed,
    WhoVisits,
    hash_of,
)

CODE_NS: Final = 120 * 1_000_000_000
VISIT_NS: Final = 12 * 3_600 * 1_000_000_000
# The limit on the total number of sign-in codes and browser sessions (visits). Above it, read-only users are evicted
# before operators, oldest first.
MOST: Final = 1_000


class Console(FSM, name=CONSOLE, version=1):
    only_registers_sessions: ClassVar[bool] = True  # serving the console is not a hold
    serving: Table[int, Serving]  # by session
    visitors: Table[str, Visitor]  # by the hash of a code or visit
    by_age: Table[tuple[bool, int, str], None]  # (is_operator, revision, hash)

    def is_data_timer(self, command: Command[Any]) -> bool:
        return isinstance(command, Expire)

    @applies(Serve, uses_reserve=True)
    def serve(self, command: Serve, context: Context) -> None:
        if context.session is not None:
            self.serving[context.session] = Serving(command.host, command.address)

    @session_ended
    def serve_no_more(self, session: int, context: Context) -> None:
        self.serving.pop(session, None)

    @applies(Admit, uses_reserve=True)
    def admit(self, command: Admit, context: Context) -> None:
        self._keep(command.code, Visitor(command.who, False, context.wall_ns, context.revision), context)

    @applies(AdmitOperator, uses_reserve=True)
    def admit_operator(self, command: AdmitOperator, context: Context) -> None:
        self._keep(command.code, Visitor(command.who, True, context.wall_ns, context.revision), context)

    @applies(Enter, uses_reserve=True)
    def enter(self, command: Enter, context: Context) -> bool:
        code = hash_of(command.code)
        visitor = self.visitors.get(code)
        if visitor is None or visitor.has_entered or command.visit in self.visitors:
            return False
        self._forget(code, context)
        self._keep(command.visit, replace(visitor, revision=context.revision, has_entered=True), context)
        return True

    @applies(Leave)
    def leave(self, command: Leave, context: Context) -> None:
        self._forget(hash_of(command.visit), context)

    @applies(Expire)
    def expire(self, command: Expire, context: Context) -> None:
        self._forget(command.hash, context)

    @answers(WhoVisits)
    def who_visits(self, query: WhoVisits) -> Visitor | None:
        visitor = self.visitors.get(query.visit)
        return visitor if visitor is not None and visitor.has_entered else None

    @answers(IsAdmitted)
    def is_admitted(self, query: IsAdmitted) -> bool:
        visitor = self.visitors.get(query.code)
        return visitor is not None and not visitor.has_entered

    @answers(WhereServed)
    def where_served(self, query: WhereServed) -> tuple[Serving, ...]:
        return tuple(self.serving.values())

    def _keep(self, hash_: str, visitor: Visitor, context: Context) -> None:
        if hash_ in self.visitors:
            return
        oldest = self.by_age.first()
        if oldest is not None and len(self.visitors) >= MOST:
            self._forget(oldest[0][2], context)
        self.visitors[hash_] = visitor
        self.by_age[visitor.is_operator, visitor.revision, hash_] = None
        lasts_ns = VISIT_NS if visitor.has_entered else CODE_NS
        context.schedule(hash_, context.data_ns + lasts_ns, Expire(hash_), clock="data")

    def _forget(self, hash_: str, context: Context) -> None:
        visitor = self.visitors.pop(hash_, None)
        if visitor is not None:
            del self.by_age[visitor.is_operator, visitor.revision, hash_]
            context.cancel(hash_)
