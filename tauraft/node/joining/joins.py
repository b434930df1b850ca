"""Answers the requests of other nodes to join this member's cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING

import trio

from tauraft.core import Member as RaftMember
from tauraft.errors import TauraftError
from tauraft.formation import (
    Genesis,
    JoinAccepted,
    JoinRefused,
    JoinRequest,
    KnownPeer,
    MemberAddresses,
    NotLeader,
)
from tauraft.node.formation_records import Records
from tauraft.node.joining import join_tokens
from tauraft.server.administration.administration import Administration
from tauraft.server.administration.members.membership import IdentityInUse
from tauraft.server.replica import (
    Availability,
    Intake,
    Roster,
    confirm_read,
)
from tauraft.transport.transport import (
    Transport,
)
from tauraft.util.logs import get_logger

if TYPE_CHECKING:
    from tauraft.node.host_interface import NamespaceHost

JOIN_TIMEOUT_S = 5.0
CONFIRM_S = 1.0  # shorter than the timeout of a greeting
_log = get_logger("tauraft.node")


class Joins:
    """Answers requests to join. The leader adds a learner, and any other member refers the node to the leader."""

    def __init__(
        self,
        roster: Roster,
        availability: Availability,
        intake: Intake,
        administration: Administration,
        genesis: Genesis,
        transport: Transport,
        node: NamespaceHost,
        records: Records,
    ) -> None:
        self._roster, self._availability, self._intake = roster, availability, intake
        self._machine = roster.machine
        self._administration, self._records = administration, records
        self._genesis, self._transport, self._node = genesis, transport, node

    def leader(self) -> KnownPeer | None:
        leader = self._roster.leader
        return None if leader is None else KnownPeer(leader.peer_id, leader.addresses)

    async def is_pristine(self) -> bool | None:
        with trio.move_on_after(CONFIRM_S):
            await confirm_read(self._intake)
            if self._machine.state.ending is None and self._availability.missing_plugin is None:
                return self._machine.state.is_pristine
        return None

    async def join(self, request: JoinRequest) -> JoinAccepted | JoinRefused | NotLeader:
        if not self._roster.is_leader:
            return NotLeader(self.leader())
        self._transport.learn(request.peer_id, request.addresses)
        member = RaftMember(request.peer_id, request.incarnation)
        try:
            refusal = await self._why_not(request) if request.token else ""
            if refusal:
                return JoinRefused("join-token", f"its join token was rejected: {refusal}")
            await self._administration.add(member, is_voter=False, timeout_s=JOIN_TIMEOUT_S)
        except IdentityInUse as error:
            return JoinRefused(error.code, str(error))
        except TauraftError as error:
            _log.info("%s could not be added to the cluster yet, and will retry: %s", request.peer_id, error)
            return NotLeader(None)
        membership = self._machine.membership
        members = tuple(
            MemberAddresses(
                one.peer_id, one.incarnation, self._roster.addresses_of(one.peer_id), one in membership.voters
            )
            for one in sorted(membership.all_members())
        )
        keys = tuple(key.secret for key in self._node.keys) if request.token else ()
        # A recovered member may be replaced before it could claim the backup folder (SAFETY 85).
        return JoinAccepted(self._genesis, members, keys, self._records.load_predecessors())

    async def _why_not(self, request: JoinRequest) -> str:
        """Return the reason why the request's join token is refused, or "" if it is accepted. Raises ``TauraftError``."""
        invitation = join_tokens.invitation_of(request, self._node.keys)
        now_s = self._node.clock.wall_ns() / 1e9
        why = join_tokens.why_not(invitation, request.peer_id, self._genesis.cluster_id, now_s)
        if why or invitation is None:
            return why
        may = await self._administration.use_token(
            invitation.number, invitation.expires_s, request.peer_id, invitation.uses, invitation.may_vote
        )
        return "" if may else "it was revoked, or it has reached its limit of uses"
