"""Asks clients to renew their sessions, and batches their keepalives into log commands (docs/internals/sessions.md).

``command_service`` checks that a keepalive comes from the session's connection, calls this module at its deadlines, and
proposes the commands.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import SECOND_NS
from tauraft.protocol import KeepAlive, RenewNow, system
from tauraft.server.service.connections import ClientConnection
from tauraft.server.state_machine import Item

NEVER: Final = 1 << 62
GATHER_NS: Final = SECOND_NS // 20  # keepalives within this time share one command
DEFAULT_TTL_NS: Final = 10 * SECOND_NS
MIN_TTL_NS: Final = 3 * SECOND_NS // 10  # a shorter TTL does not make renewals more frequent
# A roll call comes at least this long after the previous round for each session, so that frequent losses cost a replica
# no more than 500 keepalives a second.
ROLL_CALL_NS: Final = SECOND_NS // 500
FEW_SESSIONS: Final = 16  # this many add no delay, which would never pass in a test whose clock stands still


class KeepAlives:
    """Batches the keepalives of the sessions in ``attached``, which maps each session to its connection.

    The owner calls ``send`` at ``send_at_ns``, and ``ask_clients`` at ``ask_at_ns``. ``reschedule`` is called when
    either time moves earlier. ``on_unanswered`` is called if a batch is sent while the previous batch is still
    unanswered.
    """

    def __init__(
        self,
        clock: Callable[[], int],
        attached: Mapping[int, ClientConnection],
        *,
        propose: Callable[[list[Item]], object],
        reschedule: Callable[[], object],
        on_unanswered: Callable[[], object],
    ) -> None:
        self.send_at_ns = self.ask_at_ns = NEVER
        self.is_unanswered = False  # the owner clears this when a session is renewed
        self._clock, self._attached = clock, attached
        self._propose, self._reschedule, self._on_unanswered = propose, reschedule, on_unanswered
        self._serials: dict[int, int] = {}  # the newest keepalive of each session in the next batch
        self._shortest_ttl_ns = DEFAULT_TTL_NS
        self._asked_ns = -NEVER

    def session_opens(self, ttl_ns: int) -> None:
        self._shortest_ttl_ns = min(self._shortest_ttl_ns, max(ttl_ns, MIN_TTL_NS))

    def session_attached(self) -> None:
        if self.ask_at_ns == NEVER:
            self.ask_at_ns = self._clock() + self._shortest_ttl_ns // 3
            self._reschedule()

    def call_roll(self) -> None:
        """Bring the next round forward, because a plugin awaits some keepalives (SAFETY 108)."""
        earliest_ns = max(self._clock(), self._asked_ns + (len(self._attached) - FEW_SESSIONS) * ROLL_CALL_NS)
        if self._attached and earliest_ns < self.ask_at_ns:
            self.ask_at_ns = earliest_ns
            self._reschedule()

    def add(self, message: KeepAlive) -> None:
        """Add a keepalive to the next batch. Send the batch at once if every attached session is now in it."""
        self._serials[message.session] = max(message.serial, self._serials.get(message.session, 0))
        if len(self._serials) == len(self._attached):
            self.send()
        elif self.send_at_ns == NEVER:
            self.send_at_ns = self._clock() + GATHER_NS
            self._reschedule()

    def send(self) -> None:
        """Propose the batch. It is never proposed again, because each client repeats a keepalive that was lost."""
        renewed, self._serials = self._serials, {}
        self.send_at_ns = NEVER
        if renewed:
            if self.is_unanswered:
                self._on_unanswered()
            self.is_unanswered = True
            command = system.KeepAlive(tuple(sorted(renewed.items())))
            self._propose([Item(0, 0, 0, self._shortest_ttl_ns // 20, encode_message(command))])

    def ask_clients(self, now_ns: int) -> None:
        """Ask all clients for a keepalive now, so that their keepalives can be batched into one log command."""
        self._asked_ns = now_ns
        self.ask_at_ns = now_ns + self._shortest_ttl_ns // 3 if self._attached else NEVER
        for end in dict.fromkeys(self._attached.values()):
            end.deliver(RenewNow())
