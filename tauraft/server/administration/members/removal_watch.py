"""Lets a member without a leader find out whether it has been removed (docs/internals/changing-members.md)."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tauraft.core import Member
from tauraft.server.administration.forwarding import NO_ANSWER
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.replica import LeaderInfo, Replica
from tauraft.util.logs import get_logger

ANSWER_TIMEOUT_S: Final = 2.0
LONGEST_PAUSE_S: Final = 30.0  # a node may have a thousand namespaces without a leader

_log = get_logger("tauraft.node")


class RemovalWatch:
    """Sets ``Replica.removed_at`` to the applied index of another member that does not list this one."""

    def __init__(self, replica: Replica, services: NodeServices) -> None:
        self._replica, self._services = replica, services

    async def run(self) -> None:
        replica = self._replica
        while self._services.ask is not None:
            while replica.raft.leader is not None:
                await replica.leader_lost.wait()
            leader_known, pause_s = replica.leader_known, replica.timing.election_s
            while replica.raft.leader is None:
                with trio.move_on_after(pause_s):
                    await leader_known.wait()
                    break
                await self._ask_members()
                pause_s = min(2 * pause_s, LONGEST_PAUSE_S)

    async def _ask_members(self) -> None:
        replica = self._replica
        for member in sorted(replica.raft.membership.all_members() - {replica.me}):
            if replica.raft.leader is None and not replica.is_removed and replica.is_connected(member.peer_id):
                with trio.move_on_after(ANSWER_TIMEOUT_S), suppress(*NO_ANSWER):
                    await self._ask(member)

    async def _ask(self, member: Member) -> None:
        replica = self._replica
        assert self._services.ask is not None
        status = await self._services.ask(
            LeaderInfo(member.peer_id, replica.addresses_of(member.peer_id)), "status", {}
        )
        listed = {Member(one["peer_id"], one["incarnation"]) for one in status["members"]}
        if status["cluster_id"] == replica.cluster_id.hex() and replica.me not in listed:
            replica.removed_at = max(replica.removed_at, status["applied_index"])
        if replica.is_removed:
            _log.warning("%s: this node was removed from the cluster; restart it to rejoin", replica.namespace)
