"""Asks clients to renew their sessions, and batches their keepalives into log commands (docs/internals/sessions.md).

``command_service`` checks that a keepalive comes from the session's connection, calls this module at its deadlines, and
proposes the commands. ``rests`` decides which keepalives need no log entry.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from tauraft.fsm.payloads import encode_message
from tauraft.limits import SECOND_NS
from tauraft.machine import Item
from tauraft.protocol import KeepAlive, RenewNow, system
from tauraft.service.client_ends import ClientConnection
from tauraft.service.rests import Rests

NEVER: Final = 1 << 62
GATHER_NS: Final = SECOND_NS // 20  # keepalives within this time share one command
DEFAULT_TTL_NS: Final = 10 * SECOND_NS
MIN_TTL_NS: Final = 3 * SECOND_NS // 10  # a shorter TTL does not make renewals more frequent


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
        rests: Rests | None,
        *,
        propose: Callable[[list[Item]], object],
        reschedule: Callable[[], object],
        on_unanswered: Callable[[], object],
    ) -> None:
        self.send_at_ns = self.ask_at_ns = NEVER
        self.is_unanswered = False  # the owner clears this when a session is renewed
        self._clock, self._attached, self._rests = clock, attached, rests
        self._propose, self._reschedule, self._on_unanswered = propose, reschedule, on_unanswered
        self._serials: dict[int, int] = {}  # the newest keepalive of each session in the next batch
        self._has_renewed = True  # whether a keepalive was proposed since the clients were last asked to renew
        self._shortest_ttl_ns = DEFAULT_TTL_NS

    def session_opens(self, ttl_ns: int) -> None:
        self._shortest_ttl_ns = min(self._shortest_ttl_ns, max(ttl_ns, MIN_TTL_NS))

    def session_attached(self) -> None:
        if self.ask_at_ns == NEVER:
            self.ask_at_ns = self._clock() + self._shortest_ttl_ns // 3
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
            self.is_unanswered = self._has_renewed = True
            rests, wait_ns = self._rests, self._shortest_ttl_ns // 20
            commands = [system.KeepAlive(tuple(sorted(renewed.items())))] if rests is None else rests.commands(renewed)
            self._propose([Item(0, 0, 0, wait_ns, encode_message(command)) for command in commands])

    def ask_clients(self, now_ns: int) -> None:
        """Ask all clients for a keepalive now, so that their keepalives can be batched into one log command."""
        self.ask_at_ns = self._next_renewal_ns(now_ns) if self._attached else NEVER
        for end in dict.fromkeys(self._attached.values()):
            end.deliver(RenewNow())

    def _next_renewal_ns(self, now: int) -> int:
        """Return when to ask the clients for their next keepalives.

        All namespaces whose sessions are idle ask at the same moments, so that the node wakes once for all of them.
        Busy namespaces ask at different moments, because their disk syncs would otherwise come in bursts.
        """
        interval_ns, has_renewed, self._has_renewed = self._shortest_ttl_ns // 3, self._has_renewed, False
        return now + interval_ns if has_renewed or self._rests is None else (now // interval_ns + 1) * interval_ns
