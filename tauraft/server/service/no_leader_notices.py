"""Logs why the cluster has no leader or its gate is closed, and sends that reason to clients for their errors.

``server.replica.diagnostics.no_leader_reason`` determines the reason.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.server.replica import LeaderInfo, ServedReplica
from tauraft.server.service.connections import ClientConnection, not_served
from tauraft.util.logs import get_logger

_log = get_logger("tauraft.command_service")
LOOK_EVERY_NS: Final = SECOND_NS
SAY_AGAIN_NS: Final = 60 * SECOND_NS  # the least time between log lines, because members may come and go for hours
# A new cluster's gate is closed until its first members have joined, which is worth no warning.
BRIEF_CLOSURE_NS: Final = 3 * SECOND_NS
LOOK_AT_GATE_NS: Final = SECOND_NS // 10
NEVER: Final = 1 << 62


class ReasonTeller:
    """Sends the reason for an outage to the client connections in ``ends``.

    Call ``look_if_due`` at the time ``due_ns``, and regularly while clients wait. The connections in ``relayed`` are left
    out, because another member serves them. ``on_opened`` is called when a closed gate has opened.
    """

    def __init__(
        self,
        replica: ServedReplica,
        clock: Callable[[], int],
        ends: Collection[ClientConnection],
        relayed: Collection[ClientConnection],
        on_opened: Callable[[], object],
    ) -> None:
        self._replica, self._clock, self._ends, self._relayed = replica, clock, ends, relayed
        self.due_ns = 0 if replica.roster.leader is None else NEVER
        self._told = ""
        self._logged, self._logged_of_gate, self._log_at_ns = "", "", 0
        self._on_opened = on_opened
        self._closed_ns: int | None = None  # when the gate was first seen closed, until it is seen open

    def look_if_due(self, now_ns: int) -> None:
        if now_ns < self.due_ns and (self.due_ns != NEVER or not self._replica.availability.gate.reason):
            return
        reason = self._replica.availability.unavailable_reason
        if reason and reason != self._told:
            self._told = reason
            for end in list(self._ends):
                if end.is_greeted and end not in self._relayed:
                    end.deliver(not_served(reason))
        if reason and reason == self._replica.availability.gate.reason:
            self._gate_is_closed(reason, now_ns)
        elif self._replica.roster.leader is None:
            self._has_no_leader(reason, now_ns)
        else:
            self._gate_is_open()

    def _gate_is_closed(self, reason: str, now_ns: int) -> None:
        self.due_ns = now_ns + LOOK_AT_GATE_NS
        if self._closed_ns is None:
            self._closed_ns = now_ns
        if reason != self._logged_of_gate and now_ns - self._closed_ns >= BRIEF_CLOSURE_NS:
            self._logged_of_gate = reason
            _log.warning("%s is %s", self._replica.roster.namespace, reason)

    def _gate_is_open(self) -> None:
        if self._logged_of_gate:
            _log.warning("%s serves clients now", self._replica.roster.namespace)
        was_closed = self._closed_ns is not None
        self._told, self._logged_of_gate, self._closed_ns, self.due_ns = "", "", None, NEVER
        if was_closed:
            self._on_opened()

    def _has_no_leader(self, reason: str, now_ns: int) -> None:
        self.due_ns = now_ns + LOOK_EVERY_NS
        if reason and reason != self._logged and now_ns >= self._log_at_ns:
            self._logged, self._log_at_ns = reason, now_ns + SAY_AGAIN_NS
            # A replica that is suspended, or that forwards its clients' requests to another member, may not hear from a
            # leader although the cluster has one.
            is_only_here = self._replica.availability.suspension is not None or self._relayed
            what = "is unavailable on this member" if is_only_here else "has no leader, so nothing is written"
            _log.warning("%s %s: %s", self._replica.roster.namespace, what, reason)

    def tell(self, end: ClientConnection) -> None:
        """Send the current reason for the outage, if any, to a client that has just connected."""
        if self._told:
            end.deliver(not_served(self._told))

    def leader_changed(self, leader: LeaderInfo | None) -> None:
        self._told, self.due_ns = "", self._clock() if leader is None or self._closed_ns is not None else NEVER
        if leader is not None and self._logged:
            self._logged = ""
            _log.warning("%s has a leader again: %s", self._replica.roster.namespace, leader.peer_id)
