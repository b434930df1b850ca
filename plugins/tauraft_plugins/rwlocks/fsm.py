"""The state machine for read-write locks, which allow many readers or one writer.

Readers and writers share one first-come, first-served queue. A reader that arrives while a writer is waiting goes
behind it, so neither side starves. When a reader reaches the front, one command grants the lock to all readers up to
the next writer.

A party (a task or thread, see ``tauraft_primitives.locks.messages``) that holds the read lock can acquire it again at
once, ahead of the queue. ``Downgrade`` turns a writer into a reader.

Two kinds of request are refused, because the party would wait for itself:

- A reader that asks for the write lock gets ``UpgradeRefused``.
- A writer that asks for either lock with no timeout would wait forever, and gets ``Deadlock``.
"""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, Literal

from tauraft.errors import Deadlock, NotHolder, UpgradeRefused
from tauraft.fsm import FSM, Context, Table, Ticket, answers, applies, withdraws
from tauraft.fsm.holds import Grant, QueuePosition
from tauraft.fsm.turns import GivenInTurn
from tauraft.fsm.wording import worded
from tauraft.records import dataclass
from tauraft.types import Owner
from tauraft_primitives.rwlocks.messages import (
    RWLOCKS,
    AcquireRw,
    Downgrade,
    GiveBackRw,
    HoldsRw,
    ReleaseRw,
    RwInfo,
    RwLockInfo,
    RwStanding,
)


@dataclass(frozen=True, slots=True)
class RwAsked:
    ticket: Ticket[Grant]
    owner: Owner
    mode: Literal["read", "write"]
    party: int
    attempt: int


@dataclass(frozen=True, slots=True)
class RwHold:
    token: int
    session: int
    since_ns: int
    mode: Literal["read", "write"]
    asked: RwAsked


class RwLocks(GivenInTurn[RwAsked, RwHold], FSM, name=RWLOCKS, version=1):
    teardown: ClassVar[int] = 10
    not_free: ClassVar[str] = "the lock is not free"
    holds: Table[tuple[str, int], RwHold]  # (name, token): readers, or one writer
    waiters: Table[tuple[str, int], RwAsked]  # (name, revision)
    tokens: Table[int, str]
    by_session: Table[tuple[int, int], str]  # (session, token) -> name
    by_party: Table[tuple[str, int, int, int], None]  # (name, session, party, token)

    @applies(AcquireRw, uses_reserve=True)
    def acquire(self, command: AcquireRw, context: Context) -> Grant | Ticket[Grant]:
        ticket = context.wait(AcquireRw, line=command.name)
        owner = replace(command.who, session=ticket.session)
        asked = RwAsked(ticket, owner, command.mode, command.party, command.attempt)
        own = self._own_mode(command.name, ticket.session, command.party)
        if own == "read" and command.mode == "read":
            return self._grant(command.name, asked, context)
        if own == "read":
            raise UpgradeRefused(
                worded(
                    t"cannot acquire the write lock {command.name!r}, because this caller holds its read lock (and "
                    t"still does); release the read lock first, or acquire the write lock from the start"
                )
            )
        if own == "write" and command.patience is None:
            raise Deadlock(
                worded(
                    t"this caller already holds {command.name!r} for writing, so this request would wait forever; call "
                    t"downgrade() to turn the write lock into a read lock"
                ),
                cycle=(command.name,),
            )
        return self._ask(command.name, asked, command.patience, context)

    @withdraws(AcquireRw)
    def withdraw(self, command: AcquireRw, ticket: Ticket[Grant], context: Context) -> None:
        self._withdraw(command.name, ticket, context)

    @applies(ReleaseRw, uses_reserve=True)
    def release(self, command: ReleaseRw, context: Context) -> None:
        self._free(command.name, self._held_by(command.name, command.token, context), context)

    @applies(GiveBackRw, uses_reserve=True)
    def give_back(self, command: GiveBackRw, context: Context) -> None:
        self._give_back(command.name, command.attempt, context)

    @applies(Downgrade, uses_reserve=True)
    def downgrade(self, command: Downgrade, context: Context) -> None:
        hold = self._held_by(command.name, command.token, context)
        self.holds[command.name, command.token] = replace(hold, mode="read")
        self._advance(command.name, context)

    # ---- queries ----

    @answers(RwInfo)
    def info(self, query: RwInfo) -> RwLockInfo:
        holds = [hold for _, hold in self.holds.under(query.name)]
        readers = tuple(hold.asked.owner for hold in holds if hold.mode == "read")
        writer = next((hold.asked.owner for hold in holds if hold.mode == "write"), None)
        return RwLockInfo(
            query.name, readers, writer, tuple(asked.owner for _, asked in self.waiters.under(query.name))
        )

    @answers(HoldsRw)
    def holds_it(self, query: HoldsRw) -> bool:
        return self.tokens.get(query.token) == query.name

    @answers(RwStanding)
    def position(self, query: RwStanding) -> QueuePosition | None:
        return self._position(query.name, query.session, query.attempt)

    # ---- granting and freeing ----

    def _has_room(self, name: str, asked: RwAsked) -> bool:
        held = self._oldest(name)
        return held is None or (held.mode == "read" and asked.mode == "read")

    def _own_mode(self, name: str, session: int, party: int) -> str | None:
        for (_, _, _, token), _ in self.by_party.under(name, session, party):
            return self.holds[name, token].mode
        return None

    def _held_by(self, name: str, token: int, context: Context) -> RwHold:
        hold = self.holds.get((name, token))
        if hold is None or hold.session != context.session:
            raise NotHolder(
                worded(
                    t"token {token} does not hold the read-write lock {name!r}, which was released or lost; nothing "
                    t"changed"
                )
            )
        return hold

    def _grant(self, name: str, asked: RwAsked, context: Context, *, waited: bool = False) -> Grant:
        token = context.new_revision()
        session = asked.ticket.session
        self._keep(name, RwHold(token, session, context.wall_ns, asked.mode, asked))
        self.by_party[name, session, asked.party, token] = None
        return Grant((token,), waited)

    def _was_freed(self, name: str, hold: RwHold) -> None:
        del self.by_party[name, hold.session, hold.asked.party, hold.token]
