"""Lets a member without a leader find out whether it has been removed (docs/internals/changing-members.md)."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tauraft.core import Member
from tauraft.server.administration.forwarding import NO_ANSWER
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.replica import LeaderInfo, Roster
from tauraft.util.logs import get_logger

ANSWER_TIMEOUT_S: Final = 2.0
LONGEST_PAUSE_S: Final = 30.0  # a node may have a thousand namespaces without a leader

_log = get_logger("tauraft.node")


class RemovalWatch:
    """Sets ``Roster.removed_at`` to the applied index of another member that does not list this one."""

    def __init__(self, roster: Roster, services: NodeServices) -> None:
        self._roster = roster
        self._raft = roster.raft
        self._services = services

    async def run(self) -> None:
        while self._services.ask is not None:
            while self._raft.leader is not None:
                await self._roster.leader_lost.wait()
            leader_known, pause_s = self._roster.leader_known, self._roster.timing.election_s
            while self._raft.leader is None:
                with trio.move_on_after(pause_s):
                    await leader_known.wait()
                    break
                await self._ask_members()
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _ask_members(self) -> None:
        for member in sorted(self._raft.membership.all_members() - {self._roster.me}):
            if self._raft.leader is None and not self._roster.is_removed and self._roster.is_connected(member.peer_id):
                with trio.move_on_after(ANSWER_TIMEOUT_S), suppress(*NO_ANSWER):
                    await self._ask(member)

    async def _ask(self, member: Member) -> None:
        assert self._services.ask is not None
        status = await self._services.ask(
            LeaderInfo(member.peer_id, self._roster.addresses_of(member.peer_id)), "status", {}
        )
        listed = {Member(one["peer_id"], one["incarnation"]) for one in status["members"]}
        if status["cluster_id"] == self._roster.cluster_id.hex() and self._roster.me not in listed:
            self._roster.removed_at = max(self._roster.removed_at, status["applied_index"])
        if self._roster.is_removed:
            _log.warning("%s: this node was removed from the cluster; restart it to rejoin", self._roster.namespace)
