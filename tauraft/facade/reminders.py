"""Logs what this process's callers are waiting for when a wait takes long (``tauraft.handle.Reminder``).

Someone who wonders why a program hangs needs one log line, not one from each of thousands of callers. Callers that wait
for the same thing therefore share a line, and each line says how many other callers are waiting.

Each line takes one query, which asks the cluster who is blocking the caller. These queries are sent one at a time, with
a pause that grows from ``FIRST_PAUSE_S`` to ``LAST_PAUSE_S``. A caller that is in no queue may be waiting for the hold-off
of a restored cluster, which plugins know nothing about. The line then comes from the member's status.

This runs in the engine. ``client/session.py`` decides when a wait counts as long, and each handle supplies the query.
"""

from __future__ import annotations

import logging
from collections import deque
from typing import TYPE_CHECKING, Any, Final, TypeAlias
from weakref import WeakKeyDictionary, WeakSet

import msgpack
import trio

from tauraft import errors
from tauraft.client.waiters import Step
from tauraft.engine.bridge import run_callback_in_thread
from tauraft.engine.bridge.calls import Reply
from tauraft.engine.engine import Engine
from tauraft.fsm.codecs.caller_types import types_of
from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.handle.protocols import HoldReminder, Reminder
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.facade.caller_core import CallerCore

logger: Final = get_logger("tauraft.locks")

FIRST_PAUSE_S: Final = 1.0
LAST_PAUSE_S: Final = 60.0
ELECTIONS: Final = "tauraft.elections"

# Callers that wait for the same thing, oldest first.
_Waits: TypeAlias = deque[tuple[Reply, Reminder]]


class Reminders:
    """Logs the long waits of all cluster objects that share one engine, at a limited rate."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._due: dict[tuple[CallerCore, str], _Waits] = {}
        self._callers: WeakSet[CallerCore] = WeakSet()  # the callers that have had a long wait
        self._is_working = False
        self._pause_s = FIRST_PAUSE_S
        self._next_s = 0.0  # the earliest time at which the next query may be sent

    def add(self, caller: CallerCore, reply: Reply, reminder: Reminder) -> None:
        """Queue a "still waiting" log line. Call this once ``caller`` has waited ``reminder.after`` s for ``reply``."""
        self._callers.add(caller)
        self._due.setdefault((caller, reminder.what), deque()).append((reply, reminder))
        if not self._is_working:
            self._is_working = True
            self._engine.spawn(self._tell_all, self._has_told)

    def _has_told(self, result: Any, error: BaseException | None) -> None:
        self._is_working = False

    async def _tell_all(self) -> None:
        while self._due:
            if trio.current_time() > self._next_s + LAST_PAUSE_S:
                self._pause_s = FIRST_PAUSE_S  # there has been no long wait recently
            await trio.sleep_until(max(self._next_s, trio.current_time()))
            (caller, what), waits = next(iter(self._due.items()))
            while waits and not _still_waits(waits[0][0]):
                waits.popleft()
            if not waits or await self._tell(caller, *waits.popleft()):
                del self._due[caller, what]

    async def _tell(self, caller: CallerCore, reply: Reply, reminder: Reminder) -> bool:
        """Run the reminder's query and log the result. Return False if the wait has ended or the query failed."""
        found: list[Any] = []
        answered = trio.Event()

        def done(data: bytes | None, error: BaseException | None) -> None:
            if data is not None:
                found.append(decode_answer(query, data))
            answered.set()

        query = reminder.ask(reply.session.id)
        try:
            reply.session.ask(
                encode_message(query),
                consistency="linearizable",
                timeout_ns=int(caller.timeout * 1e9),
                done=done,
                types=types_of(type(query)),
            )
        except errors.TauraftError:
            return False  # the waiting call fails with the same error, so there is nothing to log
        await answered.wait()
        self._next_s = trio.current_time() + self._pause_s
        self._pause_s = min(2 * self._pause_s, LAST_PAUSE_S)
        is_in_no_queue = isinstance(reminder, HoldReminder) and found == [None] and _still_waits(reply)
        hold_off = await _ask_for_hold_off(caller, reply) if is_in_no_queue else ""
        if not found or not _still_waits(reply):
            return False
        sessions = [one.life.session for one in self._callers]
        others = sum(session.count_reminded() for session in sessions if session is not None) - 1
        # In a healthy program, all candidates of an election wait, except for one.
        severity = logging.INFO if query.fsm == ELECTIONS and not hold_off else logging.WARNING
        run_callback_in_thread(lambda: _log(severity, reminder, found[0], hold_off, others))
        return True


def _still_waits(reply: Reply) -> bool:
    return not reply.is_done and reply.held.step is Step.SENT


async def _ask_for_hold_off(caller: CallerCore, reply: Reply) -> str:
    """Return the member's description of the cluster's hold-off, or an empty string if there is none or it cannot tell."""
    send, receive = trio.open_memory_channel[bytes | None](1)
    seen_index = reply.session.seen_index
    try:
        reply.session.call(
            "status", {}, timeout_ns=int(caller.timeout * 1e9), done=lambda data, _: send.send_nowait(data)
        )
    except errors.TauraftError:
        return ""
    data = await receive.receive()
    status = {} if data is None else msgpack.unpackb(data)
    # A member that only relays this session's commands answers the call itself, and its state may be outdated.
    return str(status.get("hold_off", "")) if status.get("applied_index", 0) >= seen_index else ""


def _log(severity: int, reminder: Reminder, answer: Any, hold_off: str, others: int) -> None:
    """Log one reminder. This runs in a separate thread, because ``reminder.tell`` is a plugin's code and may block."""
    said = f"still waiting for {reminder.what}: {hold_off}" if hold_off else reminder.tell(answer)
    if isinstance(said, str):
        more = (
            ""
            if others < 1
            else f"; {others:,} more caller{'s' if others > 1 else ''} of this process wait{'' if others > 1 else 's'}"
        )
        logger.log(severity, "%s%s", said, more)


def reminders_of(engine: Engine) -> Reminders:
    """Return the ``Reminders`` of ``engine``, creating it on first use."""
    found = _reminders.get(engine)
    if found is None:
        found = _reminders[engine] = Reminders(engine)
    return found


_reminders: Final[WeakKeyDictionary[Engine, Reminders]] = WeakKeyDictionary()
