"""Logs why the cluster has no leader, and sends that reason to clients so that they can include it in their errors.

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
NEVER: Final = 1 << 62


class ReasonTeller:
    """Sends the reason for an outage to the client connections in ``ends``. Call ``look`` at the time ``due_ns``.

    The connections in ``relayed`` are left out, because another member serves them.
    """

    def __init__(
        self,
        replica: ServedReplica,
        clock: Callable[[], int],
        ends: Collection[ClientConnection],
        relayed: Collection[ClientConnection],
    ) -> None:
        self._replica, self._clock, self._ends, self._relayed = replica, clock, ends, relayed
        self.due_ns = 0 if replica.leader is None else NEVER
        self._told = ""
        self._logged, self._log_at_ns = "", 0

    def look(self) -> None:
        now_ns, reason = self._clock(), self._replica.unavailable_reason
        self.due_ns = now_ns + LOOK_EVERY_NS
        if reason and reason != self._told:
            self._told = reason
            for end in list(self._ends):
                if end.is_greeted and end not in self._relayed:
                    end.deliver(not_served(reason))
        if reason and reason != self._logged and now_ns >= self._log_at_ns:
            self._logged, self._log_at_ns = reason, now_ns + SAY_AGAIN_NS
            # A replica that is suspended, or that forwards its clients' requests to another member, may not hear from a
            # leader although the cluster has one.
            is_only_here = self._replica.suspension is not None or self._relayed
            what = "is unavailable on this member" if is_only_here else "has no leader, so nothing is written"
            _log.warning("%s %s: %s", self._replica.namespace, what, reason)

    def tell(self, end: ClientConnection) -> None:
        """Send the current reason for the outage, if any, to a client that has just connected."""
        if self._told:
            end.deliver(not_served(self._told))

    def leader_changed(self, leader: LeaderInfo | None) -> None:
        self._told, self.due_ns = "", self._clock() if leader is None else NEVER
        if leader is not None and self._logged:
            self._logged = ""
            _log.warning("%s has a leader again: %s", self._replica.namespace, leader.peer_id)
