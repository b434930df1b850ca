"""A first-come, first-served queue for resources that several sessions may hold at once.

The bundled semaphores and read-write locks are built on this queue. A caller is granted the resource (a *hold*) if
there is capacity and nobody is waiting. Otherwise the caller joins the queue.

Capacity is freed by a release, by the end of the holder's session, or when a caller gives up before it has learned of
its grant. In each case, the freed capacity goes at once to the first callers in the queue.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, ClassVar, Generic, Protocol, TypeVar

from tauraft.fsm import session_ended
from tauraft.fsm.holds import Grant, IssuesTokens, QueuePosition, WouldWait, portion
from tauraft.fsm.wording import worded
from tauraft.types import instant

if TYPE_CHECKING:
    from tauraft.fsm import Context, Table, Ticket
    from tauraft.types import Owner


__all__ = ["Asked", "GivenInTurn", "Hold"]


class Asked(Protocol):
    """The fields that a row of ``waiters`` must have."""

    @property
    def ticket(self) -> Ticket[Grant]: ...
    @property
    def owner(self) -> Owner: ...
    @property
    def attempt(self) -> int: ...


class Hold(Protocol):
    """The fields that a row of ``holds`` must have."""

    @property
    def token(self) -> int: ...
    @property
    def session(self) -> int: ...
    @property
    def since_ns(self) -> int: ...
    @property
    def asked(self) -> Asked: ...


A = TypeVar("A", bound=Asked)
H = TypeVar("H", bound=Hold)


class GivenInTurn(IssuesTokens, Generic[A, H]):
    """A mixin for a state machine that grants a shared resource, such as a semaphore's permits, in FIFO order.

    The mixin checks fencing tokens, and releases what a session holds when the session ends. The state machine must
    provide the following:

    - The tables ``holds`` (granted requests), ``waiters`` (the queue), and the two indexes ``tokens`` and
      ``by_session``.
    - ``_has_room``, which decides whether a request fits, and ``_grant``, which creates the hold.

    The state machine's handlers call these methods of the mixin:

    - ``_ask`` grants or queues a request, and ``_withdraw`` cancels a request.
    - ``_free`` releases a hold. ``_give_back`` does the same for a caller that never received its token.
    - ``_advance`` serves the queue after the capacity has grown.
    - ``_position`` returns a request's place in the queue.

    To react to changes, override ``_was_freed`` or ``_has_advanced``. To reword the error for a busy resource, set
    ``not_free``.
    """

    # These declarations are only for type checkers. At run time they would put these tables before the state machine's
    # own tables, and the order of tables is part of the state machine's digest.
    if TYPE_CHECKING:
        holds: Table[tuple[str, int], H]  # (name, token)
        waiters: Table[tuple[str, int], A]  # (name, revision)
        tokens: Table[int, str]
        by_session: Table[tuple[int, int], str]  # (session, token) -> name

    # ---- methods that each state machine implements ----

    not_free: ClassVar[str] = "it is not free"

    def _has_room(self, name: str, asked: A) -> bool:
        """Return whether ``name`` has the capacity to grant this request now."""
        raise NotImplementedError

    def _grant(self, name: str, asked: A, context: Context, *, waited: bool = False) -> Grant:
        """Make a hold with a new token, store it with ``_keep``, and return its grant."""
        raise NotImplementedError

    def _was_freed(self, name: str, hold: H) -> None:
        """React to the removal of a hold. This is called before the next waiter is granted anything."""

    def _has_advanced(self, name: str, context: Context) -> None:
        """Do nothing by default. This hook runs after the queue of ``name`` has served every waiter that it can.

        Semaphores override it to notice that they have become idle.
        """

    # ---- shared logic ----

    def is_held(self, token: int) -> bool:
        """Return whether the grant with this fencing token is still held."""
        return token in self.tokens

    @session_ended
    def give_all_back(self, session: int, context: Context) -> bool:
        held, has_more = portion(self.by_session.under(session), context)
        for (_, token), name in held:
            self._free(name, self.holds[name, token], context)
        return has_more

    def _ask(self, name: str, asked: A, wait_timeout: float | None, context: Context) -> Grant | Ticket[Grant]:
        """Grant the request, or queue it and return its ticket. With a timeout of 0, raise ``WouldWait`` instead."""
        if self._first(name) is None and self._has_room(name, asked):
            return self._grant(name, asked, context)
        if wait_timeout == 0:
            raise WouldWait("would-wait", worded(t"{self.not_free}, and this call does not wait"))
        self.waiters[name, asked.ticket.revision] = asked
        if asked.ticket.revision != context.revision:
            self._advance(name, context)  # the request has resumed an earlier place, which may be the first
        return asked.ticket

    def _withdraw(self, name: str, ticket: Ticket[Grant], context: Context) -> None:
        """Cancel a waiting request. If it was granted but its caller never got the answer, release the grant."""
        asked = self.waiters.get((name, ticket.revision))
        if asked is not None and asked.ticket == ticket:
            del self.waiters[name, ticket.revision]
            self._advance(name, context)
            return
        self._free_where(ticket.session, name, lambda hold: hold.asked.ticket.sequence == ticket.sequence, context)

    def _give_back(self, name: str, attempt: int, context: Context) -> None:
        """Release whatever was granted to the calling session's request with this ``attempt`` number."""
        if context.session is not None:
            self._free_where(context.session, name, lambda hold: hold.asked.attempt == attempt, context)

    def _position(self, name: str, session: int, attempt: int) -> QueuePosition | None:
        """Return the queue position of the request with this ``attempt`` number, or None if it is not waiting."""
        for ahead, (_, asked) in enumerate(self.waiters.under(name)):
            if (asked.ticket.session, asked.attempt) == (session, attempt):
                oldest = self._oldest(name)
                if oldest is None:
                    return QueuePosition(None, None, None, ahead)
                return QueuePosition(oldest.asked.owner, None, instant(oldest.since_ns), ahead)
        return None

    def _oldest(self, name: str) -> H | None:
        return next((hold for _, hold in self.holds.under(name)), None)

    def _first(self, name: str) -> tuple[tuple[str, int], A] | None:
        return next(self.waiters.under(name), None)

    def _keep(self, name: str, hold: H) -> None:
        self.holds[name, hold.token] = hold
        self.tokens[hold.token] = name
        self.by_session[hold.session, hold.token] = name

    def _free(self, name: str, hold: H, context: Context) -> None:
        """Remove a hold, and grant the freed capacity to the next waiters."""
        del self.holds[name, hold.token]
        del self.tokens[hold.token]
        del self.by_session[hold.session, hold.token]
        self._was_freed(name, hold)
        self._advance(name, context)

    def _free_where(self, session: int, name: str, is_it: Callable[[H], bool], context: Context) -> None:
        # A session may hold many other resources, and a resource may have many other holders. The wanted holds are in
        # both lists, so the search takes turns between them and ends with the shorter one.
        pairs = zip(self.by_session.under(session), self.holds.under(name), strict=False)
        tokens = {key[1] for pair in pairs for key, _ in pair}
        for token in sorted(tokens):
            if self.by_session.get((session, token)) == name and is_it(self.holds[name, token]):
                self._free(name, self.holds[name, token], context)

    def _advance(self, name: str, context: Context) -> None:
        """Grant requests from the head of the queue for as long as there is capacity."""
        while (first := self._first(name)) is not None and self._has_room(name, first[1]):
            key, asked = first
            del self.waiters[key]
            context.answer(asked.ticket, self._grant(name, asked, context, waited=True))
        self._has_advanced(name, context)
