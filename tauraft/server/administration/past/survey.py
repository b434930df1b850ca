"""Asks all members which changes they have, and answers that question for this member."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import trio

from tauraft.errors import Unavailable
from tauraft.records import dataclass
from tauraft.server.administration.forwarding import NO_ANSWER
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.replica import (
    Applying,
    Availability,
    HealthMonitor,
    HealthState,
    LeaderInfo,
    Roster,
)
from tauraft.server.sql.reach import Reach, horizon_of
from tauraft.server.sql.recorder import Recorder
from tauraft.util.logs import get_logger

ANSWER_TIMEOUT_S: Final = 3.0
_log = get_logger("tauraft.sql")


@dataclass(frozen=True, slots=True)
class Reports:
    own: Reach
    others: dict[LeaderInfo, Reach]  # the member whose history goes back furthest comes first
    silent: list[str]  # the names of the members that have not reported
    horizon: int


class Survey:
    def __init__(
        self,
        roster: Roster,
        availability: Availability,
        health: HealthMonitor,
        applying: Applying,
        recorder: Recorder,
        services: NodeServices,
    ) -> None:
        self._roster, self._availability, self._health = roster, availability, health
        self._applying, self._recorder = applying, recorder
        self._ask = services.ask
        self.is_leaving = self._is_current = False
        self._last_reports: dict[str, Reach] = {}  # by peer id

    async def report(self, arguments: dict[str, Any]) -> Any:
        """Handle the request ``history_reach``. With ``is_urgent``, the caller waits for this member to fill its gaps."""
        self.must_serve(arguments)
        reach = await self._recorder.reach()
        if reach.has_gap and arguments.get("is_urgent"):
            self._recorder.gap_found.set()
        return list(reach._replace(is_leaving=self.is_leaving))

    def must_serve(self, arguments: dict[str, Any]) -> None:
        """Raise ``Unavailable`` unless this member may pass on its history."""
        if arguments["cluster"] != self._roster.cluster_id:  # a recovered member keeps its peer id
            raise Unavailable("this member's history is that of another cluster")
        if self._applying.is_resyncing or not self._availability.condition.has_trusted_rows:
            raise Unavailable("this member's latest changes may differ from those of the majority")

    async def collect(self, *, is_urgent: bool = False, is_current: bool = False) -> Reports:
        """Return the reports of all members that answer, and store the horizon if it has moved for good.

        ``is_current`` says that a leader has confirmed this replica's state. Until one has, its list of members may be old.
        """
        self._is_current |= is_current
        recorder, ask = self._recorder, self._ask
        own = await recorder.reach()
        healths = {member: health for member, health in self._health.members().items() if member != self._roster.me}
        found: dict[LeaderInfo, Reach] = {}

        async def ask_one(member: LeaderInfo) -> None:
            assert ask is not None
            with trio.move_on_after(ANSWER_TIMEOUT_S), suppress(*NO_ANSWER):  # 762457d refuses the request
                told = await ask(member, "history_reach", {"cluster": self._roster.cluster_id, "is_urgent": is_urgent})
                found[member] = Reach(*told[: len(Reach._fields)])

        async with trio.open_nursery() as tasks:
            for member, health in healths.items():
                if ask is not None and (
                    health.state is not HealthState.UNREACHABLE or self._roster.is_connected(member.peer_id)
                ):
                    tasks.start_soon(ask_one, LeaderInfo(member.peer_id, self._roster.addresses_of(member.peer_id)))
        answered = {member.peer_id for member in found}
        members = {*healths, *self._roster.raft.membership.all_members()} - {self._roster.me}
        silent = sorted(self._roster.name_of(member) for member in members if member.peer_id not in answered)
        known = self._last_reports | {member.peer_id: reach for member, reach in found.items()}
        self._last_reports = {member.peer_id: known[member.peer_id] for member in members if member.peer_id in known}
        earlier = [reach for peer_id, reach in self._last_reports.items() if peer_id not in answered]
        are_all = self._is_current and not silent
        horizon, is_final = horizon_of(own, list(found.values()), are_all=are_all, earlier=earlier)
        if is_final and horizon > own.horizon:
            reaches = [own, *found.values()]
            if horizon > max(max(one.dropped, one.horizon) for one in reaches) and any(
                one.ranges[1:] for one in reaches
            ):
                _log.warning(
                    "no member has recorded the changes just before revision %d, so history and as_of now begin there; "
                    "partial_history still shows older changes",
                    horizon,
                )
            await recorder.with_writer(lambda writer: writer.move_horizon(horizon))
            own = own._replace(horizon=horizon)
        return Reports(own, dict(sorted(found.items(), key=lambda pair: pair[1].start)), silent, horizon)
