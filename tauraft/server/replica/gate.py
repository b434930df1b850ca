"""Lets a healthy replica serve no clients for a while, because another cluster might grant the same locks (SAFETY 109).

Whoever knows such a reason adds a check to ``Availability.gate``. The gate is *closed* while any check returns a reason. Then
no session is opened or renewed, and commands and linearizable reads wait as they do without a leader. Raft, joins, stale
reads and operator requests such as `tauraft heal` keep working. The reason appears in errors, the log, the status, the
doctor's report and the readiness metric.

The leader's gate closes the whole cluster. A follower's gate keeps out only that member's clients.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from tauraft.core import Raft
from tauraft.limits import SECOND_NS
from tauraft.protocol.system import KeepAlive, Open
from tauraft.server.replica import wire
from tauraft.server.state_machine import Item
from tauraft.transport.transport import Channel

# A check returns "", or a clause that follows "because" and names the cause and the way out. It is called for every
# request, so it must be quick. Its text should not contain a time, because each new text is logged.
Check: TypeAlias = Callable[[], str]

NOTICE_LASTS_NS: Final = 5 * SECOND_NS  # longer than the pause between an idle leader's ticks


class Gate:
    def __init__(self) -> None:
        self._checks: tuple[Check, ...] = ()

    def add(self, check: Check) -> None:
        """Keep the gate closed whenever ``check`` returns a reason. Add it before the replica runs to leave no gap."""
        if check not in self._checks:
            self._checks += (check,)

    def remove(self, check: Check) -> None:
        """Stop calling ``check``. A check may remove itself."""
        self._checks = tuple(one for one in self._checks if one != check)

    @property
    def causes(self) -> str:
        """The reasons of all checks, or "" if the gate is open."""
        return "; and because ".join(dict.fromkeys(filter(None, (check() for check in self._checks))))

    @property
    def reason(self) -> str:
        """The text that tells users why the gate is closed, or "" if it is open."""
        causes = self._checks and self.causes
        return f"waiting: no clients are served, because {causes}" if causes else ""

    def passing(self, items: list[Item]) -> list[Item]:
        """Return the decoded commands that may enter the log now. Clients send the others again."""
        if not self.reason:
            return items
        return [item for item in items if not item.session and not isinstance(item.message, Open | KeepAlive)]


class GateNotices:
    """Closes the gates of the other members while the leader's is closed, so that they report the same reason.

    A notice is repeated at each tick and expires, so a lost frame leaves no gate closed.
    """

    def __init__(self, gate: Gate, raft: Raft, channel: Channel, clock_ns: Callable[[], int]) -> None:
        self._gate, self._raft, self._channel, self._clock_ns = gate, raft, channel, clock_ns
        self._sent = ""
        self._sender, self._heard, self._expires_ns = "", "", 0

    def send(self) -> None:
        """Send the leader's reason to the other members. Call this at each of the leader's ticks."""
        causes = self._gate.causes
        if causes or self._sent:
            self._sent = causes
            for member in sorted(self._raft.membership.all_members() - {self._raft.me}):
                self._channel.send(member.peer_id, wire.pack(wire.GATE, [causes]))

    def take_frame(self, sender: str, frame: bytes) -> None:
        """Handle a GATE frame. Raise ``WireError`` if it is malformed."""
        (causes,) = wire.fields(frame, str)
        if self._is_leader(sender):
            self._sender, self._heard, self._expires_ns = sender, causes, self._clock_ns() + NOTICE_LASTS_NS
            self._gate.add(self._check)

    def _check(self) -> str:
        if self._heard and self._is_leader(self._sender) and self._clock_ns() < self._expires_ns:
            return self._heard
        self._gate.remove(self._check)
        return ""

    def _is_leader(self, peer_id: str) -> bool:
        return self._raft.leader is not None and self._raft.leader.peer_id == peer_id
