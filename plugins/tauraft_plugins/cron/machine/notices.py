"""Delivers the bad outcomes of a function's runs to one of the processes that have a callback for that function.

A *notice* is an outcome on its way to a callback. It is replicated, so it outlives the process that ran the job, and is
deleted only when a process reports that it has called the callback (SAFETY 60). A process handles one notice per function
at a time, so a callback that hangs delays only its own function's notices.

When a process is lost with a notice, the others may be dead too. They get no notice until they are heard from (SAFETY 108).
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from tauraft.errors import InvalidCommand
from tauraft.fsm import Context, Ticket, answers, applies, withdraws
from tauraft_plugins.cron.machine.crews import Crews
from tauraft_plugins.cron.machine.shared_names import first_parts_of, shared_names
from tauraft_plugins.cron.machine.tables import DOUBTS_LISTENERS, MAX_LOSSES, Notice, has_rows, session_of
from tauraft_primitives.cron.messages import (
    MAX_JOBS,
    AwaitFailure,
    Failure,
    GetFailureArgs,
    Reported,
    Subscribe,
    as_row,
)

MAX_NOTICES: Final = 10_000  # beyond this, the oldest notice is dropped


class Notices(Crews):
    @applies(Subscribe, uses_reserve=True)
    def subscribe(self, command: Subscribe, context: Context) -> None:
        session = session_of(context)
        for function in command.functions:
            self.watched[function] = self.subscribers[function, session] = None
            self.subscriptions.setdefault((session, function), 0)
        if self.subscriptions.count((session, ""), (session + 1, "")) > MAX_JOBS:
            raise InvalidCommand(f"a session can have callbacks for at most {MAX_JOBS:,} functions; nothing changed")
        self._deliver_notice(session, context)

    @applies(AwaitFailure, uses_reserve=True)
    def await_failure(self, command: AwaitFailure, context: Context) -> Ticket[Failure]:
        session = session_of(context)
        if not has_rows(self.subscriptions, session) or session in self.failure_listeners:
            raise InvalidCommand("a session must send Subscribe first, and can wait for only one failure at a time")
        ticket = self.failure_listeners[session] = context.wait(AwaitFailure)
        self._deliver_notice(session, context)
        return ticket

    @withdraws(AwaitFailure)
    def withdraw_await_failure(self, command: AwaitFailure, ticket: Ticket[Failure], context: Context) -> None:
        if self.failure_listeners.get(ticket.session) == ticket:
            del self.failure_listeners[ticket.session]
            self.doubted_listeners.pop((ticket.session, ticket.revision), None)
        elif context.session is not None:  # the caller never saw its answer
            for number, notice in self._notices_assigned_to(ticket.session):
                if notice.sequence == ticket.sequence:
                    self._requeue_notice(number, notice, context)

    @answers(GetFailureArgs)
    def get_failure_args(self, query: GetFailureArgs) -> str:
        notice = self.notices.get(query.id)
        return notice.args if notice is not None and notice.function == query.function else ""

    @applies(Reported, uses_reserve=True)
    def reported(self, command: Reported, context: Context) -> None:
        notice = self.notices.get(command.id)
        if notice is not None and notice.session == session_of(context):
            self._drop_notice(command.id)
            self._deliver_notice(notice.session, context)

    def _add_notice(self, number: int, notice: Notice, context: Context) -> None:
        self.notices[number] = notice
        self.unreported[notice.function, number] = None
        if len(self.notices) > MAX_NOTICES:
            oldest = next((old for old, one in self.notices.range() if not one.session), number)
            context.log(
                logging.WARNING,
                f"an outcome was dropped without a call of the on_failure callback of "
                f"{self.notices[oldest].function!r}, because more than {MAX_NOTICES:,} wait for callbacks; a callback is "
                "too slow, or no process with that callback is running",
            )
            self._drop_notice(oldest)
        self._dispatch_notices(notice.function, context)

    def _drop_notice(self, number: int) -> None:
        notice = self.notices.pop(number)
        if notice.session:
            self.subscriptions[notice.session, notice.function] = 0
        else:
            del self.unreported[notice.function, number]

    def _unsubscribe(self, session: int, context: Context) -> None:
        """Forget a session's callbacks, and offer the notices that it was reporting to other processes."""
        if (ticket := self.failure_listeners.pop(session, None)) is not None:
            self.doubted_listeners.pop((session, ticket.revision), None)
        for number, notice in self._notices_assigned_to(session):
            if context.level >= DOUBTS_LISTENERS:
                self._doubt_listeners(notice.function)
            if notice.losses + 1 < MAX_LOSSES:
                self._requeue_notice(number, replace(notice, losses=notice.losses + 1), context)
                continue
            self._drop_notice(number)
            context.log(
                logging.ERROR,
                f"the on_failure callback of {notice.function!r} is not called again for job {notice.job!r}, because "
                f"{MAX_LOSSES} processes were lost while calling it",
            )
        for (_, function), _ in list(self.subscriptions.under(session)):
            del self.subscriptions[session, function]
            del self.subscribers[function, session]

    def _doubt_listeners(self, function: str) -> None:
        for (_, session), _ in self.subscribers.under(function):
            if (ticket := self.failure_listeners.get(session)) is not None:
                self.doubted_listeners[session, ticket.revision] = None

    def _trust_listeners(self, sessions: Sequence[int], context: Context) -> None:
        for session in sessions:
            for key, _ in list(self.doubted_listeners.under(session)):
                del self.doubted_listeners[key]
            self._deliver_notice(session, context)

    def _unwatch(self, function: str) -> None:
        """Stop keeping notices for ``function``, unless a process has a callback for it."""
        if function in self.watched and not has_rows(self.subscribers, function):
            del self.watched[function]

    def _notices_assigned_to(self, session: int) -> list[tuple[int, Notice]]:
        return [(number, self.notices[number]) for _, number in self.subscriptions.under(session) if number]

    def _requeue_notice(self, number: int, notice: Notice, context: Context) -> None:
        self._drop_notice(number)
        self._add_notice(number, replace(notice, session=0, sequence=0), context)

    def _dispatch_notices(self, function: str, context: Context) -> None:
        for (_, session), _ in self.subscribers.under(function):
            if not has_rows(self.unreported, function):
                return
            self._deliver_notice(session, context)

    def _first_notice(self, function: str) -> int:
        """Return the id of the oldest notice of ``function`` that no process has taken, or 0 if there is none.

        A notice that no process runs a tick is dropped once there is such a process, even if the tick still waits.
        """
        while first := next(self.unreported.under(function), None):
            number = first[0][1]
            notice = self.notices[number]
            row = self._row(notice.job) if notice.tick.state == "FIRED" else None
            if row is None or not self._has_eligible_runner(notice.job, row):
                return number
            self._drop_notice(number)
        return 0

    def _deliver_notice(self, session: int, context: Context) -> None:
        """Give ``session`` the oldest notice that it can take, if it is waiting for one and is not in doubt."""
        if not self.unreported or session not in self.failure_listeners or has_rows(self.doubted_listeners, session):
            return

        def subscribed(low: str) -> str | None:
            return next(
                (function for (_, function), _ in self.subscriptions.range((session, low), (session + 1, ""))), None
            )

        functions = shared_names(first_parts_of(self.unreported), subscribed)
        free = [function for function in functions if not self.subscriptions[session, function]]
        number = min(filter(None, map(self._first_notice, free)), default=0)
        if not number:
            return
        notice, ticket = self.notices[number], self.failure_listeners.pop(session)
        del self.unreported[notice.function, number]
        self.notices[number] = replace(notice, session=session, sequence=ticket.sequence)
        self.subscriptions[session, notice.function] = number
        row = as_row(notice.job, notice.at, notice.tick, notice.output)
        context.answer(ticket, Failure(number, notice.function, row))
