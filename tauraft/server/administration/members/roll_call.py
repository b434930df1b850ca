"""Checks which members are working right now, before a step that could cause the loss of the quorum.

The regular health monitoring takes seconds to notice a member that has just died, and an idle cluster does not notice a
full disk at all. The leader therefore appends an empty entry and checks which members store it. The leader also asks
each member whether an operator is about to stop that member. ``quorum_safety`` then decides whether the step is safe.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Final

import trio

from tauraft.core import EntryKind, Index, Member, ProposalDropped
from tauraft.errors import NotLeader, Refused, Unavailable
from tauraft.protocol import MalformedFrame
from tauraft.server.administration.members.quorum_safety import Objection, Standing, Standings
from tauraft.server.administration.members.reservations import Reservations
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.administration.waiting import poll_until
from tauraft.server.replica import (
    HealthMonitor,
    HealthState,
    Intake,
    LeaderInfo,
    Roster,
    confirm_read,
)
from tauraft.transport.transport import TransportError

TIMEOUT_S: Final = 3.0
ASK_AGAIN_S: Final = 0.2


def own_answer(roster: Roster, reservations: Reservations) -> dict[str, Any]:
    """Return this member's reply to a quorum check.

    ``reserved_s`` is the number of seconds until an operator's permission to stop this member expires. ``cut_off_from``
    lists the peer ids of the members that this member cannot reach.
    """
    others = sorted(roster.raft.membership.all_members() - {roster.me})
    return {
        "reserved_s": reservations.remaining_s(),
        "cut_off_from": [member.peer_id for member in others if not roster.is_connected(member.peer_id)],
    }


class RollCall:
    """One check of which members are working right now. It covers the voters, and the learners in ``also``."""

    def __init__(
        self,
        roster: Roster,
        intake: Intake,
        health: HealthMonitor,
        services: NodeServices,
        reservations: Reservations,
        also: Collection[Member] = (),
    ) -> None:
        self._roster, self._intake, self._health = roster, intake, health
        self._raft, self._timing = roster.raft, roster.timing
        self._services, self._reservations = services, reservations
        self._also = frozenset(also)
        self._term, self._is_leader = roster.raft.term, roster.is_leader
        self._reserved_s: dict[Member, float] = {}  # has a value for each member that is confirmed
        self._cut_off_from: dict[Member, frozenset[str]] = {}

    async def objection(self, judge: Callable[[Standings], Objection | None]) -> Objection | None:
        """Check the members' health, pass the findings to the callback ``judge``, and return its objection or None.

        The check lasts until the verdict is clear or the time is up. No other task runs between the last call of
        ``judge`` and the return, so the verdict is still valid when the caller gets it. Raises ``NotLeader`` if the
        leader changes meanwhile.
        """
        raft = self._raft
        hopeless_at_s = trio.current_time() + self._timing.election_s

        def is_decided() -> bool:
            if not self._is_same_term():
                return True
            standings = self._standings()
            found = judge(standings)
            if found is None or found.is_final:
                return True
            is_hopeless = bool(found.away) and all(
                standings[member].reserved_s or standings[member].health.state is HealthState.UNREACHABLE
                for member in found.away
            )
            return is_hopeless and trio.current_time() >= hopeless_at_s

        deadline_s = trio.current_time() + max(TIMEOUT_S, 2 * self._timing.election_s)
        # Other requests can run while the nursery exits, so the loop checks the verdict again afterwards.
        while not is_decided() and trio.current_time() < deadline_s:
            async with trio.open_nursery() as tasks:
                tasks.start_soon(self._call_all)
                await poll_until(self._timing, is_decided, max(0.0, deadline_s - trio.current_time()))
                tasks.cancel_scope.cancel()
        if not self._is_same_term() or raft.leader is None:
            raise NotLeader("the leader changed during the check of the members; nothing was changed, try again")
        return judge(self._standings())

    def _is_same_term(self) -> bool:
        return (self._raft.term, self._roster.is_leader) == (self._term, self._is_leader)

    def _standings(self) -> Standings:
        return {
            member: Standing(
                self._roster.name_of(member),
                health,
                is_confirmed=member in self._reserved_s,
                reserved_s=self._reserved_s.get(member, 0),
                cut_off_from=self._cut_off_from.get(member, frozenset()),
                is_leader=member == self._raft.leader,
            )
            for member, health in self._health.members().items()
        }

    async def _call_all(self) -> None:
        index = await self._newest_index()
        called: set[Member] = set()
        async with trio.open_nursery() as tasks:
            while True:  # a learner may be promoted meanwhile
                membership = self._raft.membership
                for member in sorted((membership.voters | membership.outgoing | self._also) - called):
                    called.add(member)
                    tasks.start_soon(self._call, member, index)
                await self._roster.members_changed.wait()

    async def _newest_index(self) -> Index:
        """Return the log index that a member must reach to count as working.

        On the leader, this appends a no-op entry and returns its index. Any other member catches up with the leader,
        and returns its own applied index.
        """
        if not self._is_leader:
            await confirm_read(self._intake)
            return self._roster.machine.applied_index
        while True:
            with suppress(ProposalDropped):  # leadership is being transferred
                index, _ = self._raft.propose(b"", EntryKind.NOOP)
                self._intake.wake()
                return index
            await trio.sleep(ASK_AGAIN_S)

    async def _call(self, member: Member, index: Index) -> None:
        """Wait until ``member`` has stored the log entry ``index``, and then mark the member as working.

        Also ask the member whether an operator is about to stop it, and record the answer.
        """
        if member == self._roster.me:
            self._confirm(member, own_answer(self._roster, self._reservations))
            return
        if self._is_leader:
            await poll_until(self._timing, lambda: self._raft.acknowledged().get(member, 0) >= index, float("inf"))
        while True:
            with suppress(Refused, Unavailable, TransportError, MalformedFrame, TimeoutError):
                if self._is_leader or (await self._ask(member, "status"))["applied_index"] >= index:
                    self._confirm(member, await self._answer_of(member))
                    return
            await trio.sleep(ASK_AGAIN_S)

    def _confirm(self, member: Member, answer: dict[str, Any]) -> None:
        self._reserved_s[member] = answer.get("reserved_s", 0.0)
        self._cut_off_from[member] = frozenset(answer.get("cut_off_from", ()))

    async def _answer_of(self, member: Member) -> dict[str, Any]:
        """Ask ``member`` whether an operator is about to stop it, and which other members it cannot reach.

        Return the member's ``own_answer``, or an empty dict if the member cannot have a reservation.
        """
        health = self._health.members().get(member)
        if self._services.ask is None or (health is not None and health.state is HealthState.MISSING_PLUGIN):
            return {}  # a member that lacks a plugin answers no requests, so nobody can have reserved its stop
        try:
            return dict(await self._ask(member, "stop_reservation"))
        except Refused:  # it has refused the requests for a reservation too
            return {}

    async def _ask(self, member: Member, method: str) -> Any:
        assert self._services.ask is not None
        return await self._services.ask(
            LeaderInfo(member.peer_id, self._roster.addresses_of(member.peer_id)), method, {}
        )
