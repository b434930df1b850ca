"""Renews the holds of a session that have their own ttl: locks, leases and claims on queue items.

One task in the engine renews all holds of a session. Holds that are due at about the same time share one command, so
thousands of holds need only tens of commands. At most ``MAX_UNDER_WAY`` of these commands are in flight, which leaves
room for other commands. The shared command is a transaction, unless the renewal's class makes a cheaper one with
``_merge_renewals``, as that of locks does. Such a command must raise ``NotHolder`` unless it renews every hold.

A command with several renewals is atomic. If it is refused because one hold has ended, the batch is split in half and
resent until that hold is isolated, so only that hold is lost. If there is no answer or the cluster is overloaded,
renewals are retried until their deadlines pass.

A renewed ttl counts from a time taken just before the renewal was sent, not from the answer (SAFETY 2).

``engine_tenure.py`` keeps each hold's deadline, and declares the hold lost when the deadline passes.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import trio

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.codecs.caller_types import types_of
from tauraft.fsm.codecs.payloads import decode_answer, encode_message, encode_part
from tauraft.fsm.declarations.options import MessageOptions
from tauraft.protocol.system import Transaction

if TYPE_CHECKING:
    from tauraft.client.session import Session
    from tauraft.engine.bridge import SignalState
    from tauraft.engine.engine import Engine
    from tauraft.facade.engine_tenure import EngineTenure

# The maximum number of renewals in one command. This many take about as long to apply as one client is allowed to delay
# other clients (``limits.SHARED_NS``).
MAX_TOGETHER: Final = 20
MAX_UNDER_WAY: Final = 32
# A hold may be renewed up to 1/EARLIER of its ttl early, so that it can share a command with others.
EARLIER: Final = 12
# If the cluster is overloaded, retry after 1/AGAIN_AFTER of the ttl, or a quarter of a second if that is less.
AGAIN_AFTER: Final = 20
MOST_AGAIN_AFTER_NS: Final = 250_000_000
# How many holds to check, and how many commands to send, before yielding to other tasks. One slice takes about 3 ms. On
# a busy machine this task may not run again for a while, so a slice must be large enough to send all that is due.
HOLDS_A_SLICE: Final = 1_000
COMMANDS_A_SLICE: Final = 16
SWEEP_AT: Final = 1_024
# How long transactions replace a plugin's command for many holds after a refusal, for example by a hook.
FALLBACK_NS: Final = 60_000_000_000


class HoldRenewals:
    """Renews the holds of one session, until the signal ``ended`` reports that the session's holds have ended."""

    def __init__(self, engine: Engine, clock: Callable[[], int], session: Session, ended: SignalState) -> None:
        self._engine = engine
        self._clock = clock
        self._session = session
        self._ended = ended
        # A heap of (time of the next check, number of the entry). If a hold has several entries, only the one that
        # matches its ``looked_at_ns`` is valid.
        self._looks: list[tuple[int, int]] = []
        # The hold of each entry. It is kept apart, because the garbage collector ignores a tuple of plain numbers.
        self._holds: dict[int, EngineTenure] = {}
        self._pushed = 0
        self._sweep_at = SWEEP_AT
        self._due: dict[type[Any], deque[EngineTenure]] = {}  # keyed by the class of the renewal command
        self._refused: deque[list[EngineTenure]] = deque()  # the halves of refused batches, to be resent
        self._fallback_until_ns: dict[type[Any], int] = {}  # keyed like ``_due``
        self._under_way = session.hold_renewals
        self._stirred: trio.Event | None = None  # None while the renewal task is not running

    def look_at(self, held: EngineTenure) -> None:
        """Schedule the next check of whether ``held`` needs to be renewed or has expired.

        Call this for a new hold, and again when the hold gets a new ttl or a new renewal command.
        """
        self._push(held)
        if self._stirred is None:
            self._stirred = trio.Event()
            self._ended.add_hook(self._stir)
            self._engine.spawn(self._run, lambda result, error: None)
        elif self._holds[self._looks[0][1]] is held:
            self._stir()

    def _stir(self) -> None:
        if self._stirred is not None:
            self._stirred.set()

    def _push(self, held: EngineTenure) -> None:
        held.looked_at_ns = held.next_look_ns
        self._pushed += 1
        if len(self._looks) >= self._sweep_at:
            self._sweep()
        self._holds[self._pushed] = held
        heapq.heappush(self._looks, (held.looked_at_ns, self._pushed))

    def _sweep(self) -> None:
        """Drop the entries that are no longer valid."""
        valid = []
        for look in self._looks:
            held = self._holds[look[1]]
            if held.looked_at_ns == look[0] and held.is_needed:
                valid.append(look)
            else:
                del self._holds[look[1]]
        heapq.heapify(valid)
        self._looks[:] = valid
        self._sweep_at = max(SWEEP_AT, 2 * len(valid))

    async def _run(self) -> None:
        while self._looks and not self._ended.is_set:
            assert self._stirred is not None
            now_ns = self._clock()
            has_looked = self._look_around(now_ns)
            count = 0
            while count < COMMANDS_A_SLICE and self._send_next():
                count += 1
            if count or has_looked:
                await trio.lowlevel.checkpoint()
                continue
            with trio.move_on_after((self._looks[0][0] - now_ns) / 1e9):
                await self._stirred.wait()
            if self._stirred.is_set():
                self._stirred = trio.Event()
        self._stirred = None
        self._ended.remove_hook(self._stir)

    def _look_around(self, now_ns: int) -> bool:
        """Queue a renewal for each hold that needs one, and mark expired holds as lost.

        Return False if no hold was due to be checked.
        """
        looks = self._looks
        count = 0
        while looks and count < HOLDS_A_SLICE:
            at_ns, number = looks[0]
            held = self._holds[number]
            may_come_early = bool(self._due) and held.is_due(now_ns + held.ttl_ns // EARLIER)
            if at_ns > now_ns and not may_come_early:
                break
            heapq.heappop(looks)
            del self._holds[number]
            count += 1
            if held.looked_at_ns != at_ns or held.lose_unless_kept(now_ns):
                continue
            if held.is_due(now_ns + held.ttl_ns // EARLIER) and held.take_renewal():
                self._due.setdefault(type(held.renewal), deque()).append(held)
            self._push(held)
        return count > 0

    def _send_next(self) -> bool:
        """Send one batch of renewals and return True. Return False if none is due or too many are in flight."""
        if len(self._under_way.pending) >= MAX_UNDER_WAY:
            return False
        if self._refused:
            self._send(self._refused.popleft())
            return True
        for kind, due in self._due.items():
            self._send([due.popleft() for _ in range(min(len(due), MAX_TOGETHER))])
            del self._due[kind]
            if due:
                self._due[kind] = due  # move this kind to the end, so that other kinds go first
            return True
        return False

    def _send(self, holds: list[EngineTenure]) -> None:
        """Renew ``holds`` with a single command."""
        sent_ns = self._clock()
        renewed = [(held, held.renewal, held.ttl_ns) for held in holds if held.is_kept(sent_ns)]
        if not renewed:
            return
        renewals = [renewal for _, renewal, _ in renewed]
        command = self._combine(renewals, sent_ns)
        is_merged = len(renewals) > 1 and type(command) is not Transaction

        def done(data: bytes | None, error: BaseException | None) -> None:
            self._under_way.remove(sent_ns, least_ns)
            if is_merged and not isinstance(error, errors.NotHolder | errors.Unavailable | None):
                self._fallback_until_ns[type(renewals[0])] = sent_ns + FALLBACK_NS
            if data is not None:
                answers = [None] * len(renewals) if is_merged else _decode_answers(command, renewals, data)
                for (held, _, _), answer in zip(renewed, answers, strict=True):
                    held.was_renewed(sent_ns, answer)
                    self._push(held)
            elif isinstance(error, errors.Overloaded | errors.Suspended | errors.QuotaExceeded):
                for held, _, ttl_ns in renewed:
                    held.renew_at_ns = self._clock() + min(ttl_ns // AGAIN_AFTER, MOST_AGAIN_AFTER_NS)
                    self._push(held)
            # The refusal of a copy that was resent on a new link arrives as a plain ``Unavailable``.
            elif not isinstance(error, errors.Unavailable | errors.Shutdown) or (
                is_merged and type(error) is errors.Unavailable
            ):
                self._was_refused([held for held, _, _ in renewed], error)
            for held, _, _ in renewed:
                held.renewal_ends(error)
            self._stir()

        for held, _, ttl_ns in renewed:
            held.renewal_begins(ttl_ns)
            held.renew_at_ns = sent_ns + ttl_ns // 3  # the time to retry if no answer has arrived by then
            self._push(held)
        least_ns = min(ttl_ns for _, _, ttl_ns in renewed)
        self._under_way.add(sent_ns, least_ns)
        try:
            self._session.submit(
                encode_message(command),
                waits=False,
                types=types_of(type(command)),
                timeout_ns=least_ns,
                plain_timeout_ns=least_ns,
                done=done,
                is_upkeep=True,
            )
        except errors.TauraftError as error:
            done(None, error)

    def _combine(self, renewals: list[Command[Any]], now_ns: int) -> Command[Any]:
        """Return the cheapest command that has the effect of all ``renewals``."""
        if len(renewals) == 1:
            return renewals[0]
        kind = type(renewals[0])
        merge = MessageOptions(kind).merge_renewals
        # A hold may have been given another renewal command since it was queued.
        if merge and now_ns >= self._fallback_until_ns.get(kind, 0) and all(type(one) is kind for one in renewals):
            return merge(renewals)
        return Transaction(tuple(map(encode_part, renewals)))

    def _was_refused(self, holds: list[EngineTenure], error: BaseException | None) -> None:
        if len(holds) > 1:
            half = len(holds) // 2
            self._refused += holds[:half], holds[half:]
        elif error is None or isinstance(error, errors.Refused):
            holds[0].is_over()
            self._push(holds[0])


def _decode_answers(command: Command[Any], renewals: list[Command[Any]], data: bytes) -> list[Any]:
    """Return the answer to each renewal. ``command`` is either the only renewal, or a transaction of them all."""
    parts = (data,) if len(renewals) == 1 else decode_answer(command, data)
    return [decode_answer(renewal, part) for renewal, part in zip(renewals, parts, strict=True)]
