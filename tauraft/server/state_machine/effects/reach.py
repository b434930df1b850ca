"""Decides which commands and timers can reach third-party code, and so do not belong in a plain entry (SAFETY 114)."""

from __future__ import annotations

from enum import IntEnum
from typing import Any, Final

from tauraft.fsm import Message
from tauraft.fsm.codecs.codec import names_of
from tauraft.protocol.system import (
    AbandonUpgrade,
    Activate,
    Barrier,
    BeginMigration,
    ContinueMigration,
    Describe,
    KeepAlive,
    Open,
    Retire,
    Suspend,
    Tick,
    Transaction,
    TryVersion,
)
from tauraft.server.state_machine.sessions.store import Sessions
from tauraft.server.state_machine.tables import TimerRow
from tauraft.server.state_machine.timers import SESSION_TIMER, WAIT_TIMER
from tauraft.util.names import SYSTEM, is_bundled

# These commands change more than rows and sessions, so they can be neither recorded nor undone.
STRUCTURAL: Final = frozenset(
    {Activate, BeginMigration, ContinueMigration, AbandonUpgrade, Retire, TryVersion, Suspend, Describe}
)
_PLAIN: Final = frozenset({KeepAlive, Tick, Open, Barrier, Transaction})
_FENCING: Final = "tauraft.fencing"  # the only bundled plugin that calls ``context.is_held``


class Reach(IntEnum):
    """Whose code a command may run. A command with parts has the highest reach of any of them."""

    BUNDLED = 0
    ISSUERS = 1  # also that of each plugin which issues fencing tokens
    ANY = 2


def reach_of(kind: type[Message[Any]]) -> Reach:
    """Return the reach of a message, without its parts."""
    if kind.fsm == SYSTEM:
        return Reach.BUNDLED if kind in _PLAIN else Reach.ANY
    if kind.fsm == _FENCING:
        return Reach.ISSUERS
    return Reach.BUNDLED if is_bundled(kind.fsm) else Reach.ANY


def is_plain_timer(sessions: Sessions, now_ns: int, timer: TimerRow) -> bool:
    """Return whether a timer that fires at ``now_ns`` runs only bundled code. All members must decide this alike."""
    if timer.fsm != SYSTEM:
        return is_bundled(timer.fsm)
    if not timer.key.startswith((SESSION_TIMER, WAIT_TIMER)):
        return False
    session_id, *sequence = map(int, timer.key.split("/")[1:])
    session = sessions.get(session_id)
    if session is None or not session.is_usable(now_ns):
        return False
    if not sequence:
        return True  # the session was renewed, so its timer only moves
    ticket = session.tickets.get(sequence[0])
    return ticket is None or is_bundled(names_of(ticket.payload)[0])
