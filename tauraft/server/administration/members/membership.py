"""Carries out the membership changes that operators and joining nodes request from the leader.

A change of the voters is refused if it would not leave a working quorum (``roll_call`` checks which members work). A
request with ``force`` skips that check. A change is complete when the leader has applied it. A removal also waits until
a majority of the remaining voters know that it is committed. A member that leaves on its own hands over
its vote. Automatic changes are decided in ``replica.maintenance.membership``.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import trio

from tauraft.core import (
    Compacted,
    EntryKind,
    InvalidChange,
    Member,
    Membership,
    MembershipChange,
    MembershipChangeRefused,
    ProposalDropped,
    Step,
    StepKind,
    apply_change,
)
from tauraft.errors import NotLeader, Refused, Unavailable
from tauraft.limits import SECOND_NS
from tauraft.server.administration.members.lookup import member_named
from tauraft.server.administration.members.quorum_safety import Objection, Standings, objection_to_change
from tauraft.server.administration.members.reservations import Reservations
from tauraft.server.administration.members.roll_call import RollCall
from tauraft.server.administration.members.transfer import transfer_leadership
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.administration.waiting import ask_while_leading, must_lead, poll_until, wait_or_raise, wait_until
from tauraft.server.replica import (
    HealthMonitor,
    HealthState,
    Intake,
    LeaderInfo,
    Leading,
    Maintenance,
    Roster,
    spare_voters,
)

INVITE_TIMEOUT_S: Final = 8.0
SETTLE_TIMEOUT_S: Final = 5.0
KNOWN_TIMEOUT_S: Final = 10.0
HEIR_TIMEOUT_NS: Final = 8 * SECOND_NS  # the last voter does not wait for a learner that has been dead for this long
STOPPING_S: Final = 30.0  # how long the last member admits nobody, in case it does not stop after all


class IdentityInUse(Refused):
    """Two running nodes have copies of the same identity."""

    def __init__(self, message: str) -> None:
        super().__init__("identity-in-use", message)


class MembershipChanges:
    """Adds, promotes and removes members. Each method raises ``NotLeader`` on a follower."""

    def __init__(
        self,
        roster: Roster,
        intake: Intake,
        leading: Leading,
        health: HealthMonitor,
        maintenance: Maintenance,
        services: NodeServices,
        reservations: Reservations,
    ) -> None:
        self._roster, self._intake, self._leading = roster, intake, leading
        self._raft, self._machine, self._timing = roster.raft, roster.machine, roster.timing
        self._health, self._maintenance = health, maintenance
        self._services, self._reservations = services, reservations
        # The members whose removal was requested. They are avoided as successors, because they would only have to
        # transfer leadership again.
        self._leaving: set[Member] = set()
        self._removals = 0  # the requests to remove a member that are in progress
        self._stopping_until_s = -math.inf

    async def add(self, member: Member, *, is_voter: bool, timeout_s: float) -> None:
        """Add ``member``, and wait until this replica has applied the change.

        A node that lost its disk returns with the same peer id, but as a new *incarnation*, which replaces the older
        one.

        This does not check first that the quorum is healthy. A new learner cannot harm the quorum, and neither can the
        removal of a member that has lost its disk.

        Raises ``NotLeader`` on a follower, ``IdentityInUse`` if the older incarnation is alive, ``Refused`` while
        another change is in progress or the last member is stopping, and ``Unavailable`` after the timeout.
        """
        await self._settle(timeout_s / 2)  # the change in progress may remove the same member
        membership = self._raft.membership
        if member in membership.all_members() and (not is_voter or member in membership.voters):
            return
        older = [m for m in sorted(membership.all_members()) if m.peer_id == member.peer_id and m != member]
        for one in older:
            await self._refuse_if_alive(one)
        steps = [Step(StepKind.REMOVE, m) for m in older]
        steps.append(Step(StepKind.ADD_VOTER if is_voter else StepKind.ADD_LEARNER, member))
        await self._settle(timeout_s / 2)
        if trio.current_time() < self._stopping_until_s:
            # The new member would wait for this one for ever. As a non-member, it can restore the final backup.
            raise Refused("change-refused", "the cluster's last member is stopping; nothing changed", retry_after=1.0)
        await self._change(MembershipChange(tuple(steps)), timeout_s)

    async def _refuse_if_alive(self, member: Member) -> None:
        """Raise ``IdentityInUse`` if ``member`` still answers heartbeats.

        A node that joins with a member's peer id but a new incarnation has normally lost its disk. If the old member
        still answers, the identity was copied to a second node instead.
        """
        leadership = self._leading.last
        assert leadership is not None  # this replica is the leader
        has_answered, timing = leadership.new_answer_from(member), self._timing
        with trio.move_on_after(timing.election_s):
            while not has_answered():
                await trio.sleep(timing.heartbeat_s)
            raise IdentityInUse(
                f"a member with the identity {member.peer_id} is running already, and this node has the same "
                "identity; nothing changed. Start this node with an empty data directory, not one copied from "
                "another node or from an image"
            )

    async def _settle(self, timeout_s: float) -> None:
        """Wait until no earlier change is in progress, or raise ``Refused``.

        A new leader must first apply the entries of earlier terms, because any of them may be a membership change.
        """
        raft = self._raft

        def is_settled() -> bool:
            is_new = self._machine.applied_term < raft.term
            return not raft.is_leader or not (is_new or raft.has_pending_change or raft.membership.is_joint)

        if not await wait_until(self._intake, is_settled, timeout_s):
            raise Refused(
                "change-refused",
                "another membership change or an election is still in progress; nothing changed, try again shortly",
                retry_after=0.5,
            )
        must_lead(self._roster)

    async def _refuse_if_unsafe(self, step: Step, refusal: str) -> None:
        """Raise ``Refused`` unless the membership change ``step`` leaves a working quorum.

        The error message begins with ``refusal``. The check is valid only at the moment when this returns, so propose
        the change without awaiting anything in between.
        """
        raft = self._raft
        in_progress = Objection("another membership change is in progress")

        def judge(standings: Standings) -> Objection | None:
            if raft.has_pending_change or raft.membership.is_joint:
                return in_progress
            if step.kind is StepKind.ADD_VOTER and step.member not in standings:
                return Objection("it has just been removed", is_final=True)
            try:
                after = apply_change(raft.membership, MembershipChange((step,)))
            except InvalidChange:
                return None  # Raft refuses an invalid change and gives the reason, even with force
            return objection_to_change(raft.membership, after, standings)

        objection = await RollCall(
            self._roster, self._intake, self._health, self._services, self._reservations, [step.member]
        ).objection(judge)
        if objection is in_progress:
            raise Refused("change-refused", f"{refusal}: {objection.reason}; try again shortly", retry_after=0.5)
        if objection is not None:
            raise Refused(
                "quorum-at-risk",
                f"{refusal}, because {objection.reason}. Wait until `tauraft status` shows healthy members, and first "
                "remove any that are gone for good. To accept the risk of an outage, pass --force (force=True)",
            )

    async def _change(self, change: MembershipChange, timeout_s: float = 10.0) -> None:
        try:
            index = self._intake.propose_change(change)
        except MembershipChangeRefused as refused:
            if refused.reason == "invalid":
                raise Refused("change-refused", f"{refused}; nothing changed") from refused
            raise Refused(
                "change-refused", f"{refused}; nothing changed, try again shortly", retry_after=0.5
            ) from refused
        term = self._raft.term
        await wait_or_raise(
            self._intake,
            lambda: self._machine.applied_index >= index,
            timeout_s,
            "the membership change was proposed, and is not committed yet",
        )
        try:
            found = self._raft.log.term(index)
        except Compacted as gone:
            raise Unavailable(
                "the leader changed during the membership change, which may have taken effect: check `tauraft members`"
            ) from gone
        if found != term:
            # Another leader has overwritten the entry: the change did not happen.
            must_lead(self._roster)
            raise NotLeader(
                "the leader changed before the membership change was committed; nothing was changed, try again"
            )

    async def add_voter(self, arguments: dict[str, Any]) -> Any:
        """Make ``peer_id`` a voter. It is either a learner, or a node at ``address`` that is invited to join first."""
        must_lead(self._roster)
        peer_id, address = arguments["peer_id"], arguments.get("address")
        known = member_named(self._roster, peer_id)
        if known is None and address is not None and self._services.invite is not None:
            known = await self._invite(peer_id, address)
        if known is None:
            raise Refused(
                "not-a-member",
                f"{peer_id} is not a member; nothing changed. To invite that node to join, call "
                "add_voter(peer_id, address). Or start it with `peers` or `discovery`, so that it joins by itself",
            )
        await self._settle(SETTLE_TIMEOUT_S)
        if known in self._raft.membership.voters:
            return
        step = Step(StepKind.ADD_VOTER, known)
        if not arguments.get("force"):
            await self._refuse_if_unsafe(step, f"{self._roster.name_of(known)} was not made a voter")
        await self._change(MembershipChange((step,)))

    async def _invite(self, peer_id: str, address: str) -> Member | None:
        assert self._services.invite is not None
        with trio.move_on_after(INVITE_TIMEOUT_S):
            while True:
                if not await self._services.invite(peer_id, (address,)):
                    raise Refused(
                        "not-reachable", f"{peer_id} does not answer at {address}; nothing changed", retry_after=1.0
                    )
                with trio.move_on_after(0.2):
                    await self._roster.members_changed.wait()
                known = member_named(self._roster, peer_id)
                if known is not None:
                    return known
        return None

    async def remove_server(self, arguments: dict[str, Any]) -> Any:
        """Remove the member that ``peer_id`` names. Do nothing if there is no such member.

        With ``is_leaving``, the member has asked for this itself, and is about to stop whatever the answer is.
        """
        self._removals += 1
        try:
            return await self._remove(arguments)
        finally:
            self._removals -= 1

    async def _remove(self, arguments: dict[str, Any]) -> Any:
        self._leaving &= self._raft.membership.all_members()
        if (named := member_named(self._roster, arguments["peer_id"])) is not None:
            self._leaving.add(named)
        await self._settle(SETTLE_TIMEOUT_S)  # the change in progress may add or remove the same member
        me, member = self._roster.me, member_named(self._roster, arguments["peer_id"])
        if member is None:
            if arguments.get("is_leaving"):
                await self._wait_until_known()  # an earlier attempt may have ended before this wait
            return None
        change = MembershipChange((Step(StepKind.REMOVE, member),))
        if arguments.get("is_leaving"):
            change = await self._plan_departure(member)
            if not change.steps:
                return None  # the last member stays, and keeps the data
            if Step(StepKind.REMOVE, member) not in change.steps:
                await self._change(change)  # this leader needs a successor first
        elif not arguments.get("force"):
            await self._refuse_if_unsafe(change.steps[0], f"{self._roster.name_of(member)} was not removed")
        if member == me and self._services.forward is not None and self._raft.membership.voters > {me}:
            # A removed leader may be shut down as soon as the call returns, before the others know of the removal. It
            # therefore transfers leadership first, and the new leader removes it.
            successor = await self._step_down()
            ask = partial(self._services.forward, successor, "remove_server", {**arguments, "peer_id": me.peer_id})
            return await (ask_while_leading(self._roster, successor, ask) if arguments.get("is_leaving") else ask())
        await self._change(change)
        if len(change.steps) > 1:
            await self._settle(SETTLE_TIMEOUT_S)  # the member keeps its vote until the joint configuration has ended
        if member != me:
            await self._wait_until_known()
        return None

    async def _plan_departure(self, member: Member) -> MembershipChange:
        """Return a change that lets ``member`` leave and has just passed a roll call, or raise ``Refused``.

        The change is empty for the last member. As with ``_refuse_if_unsafe``, propose the change without awaiting
        anything in between.
        """
        raft = self._raft
        change = MembershipChange()

        def judge(standings: Standings) -> Objection | None:
            nonlocal change
            membership = raft.membership
            if raft.has_pending_change or membership.is_joint:
                return Objection("another membership change is in progress")
            if membership.all_members() == {member}:
                change = MembershipChange()
                return None
            heirs = [one for one in sorted(membership.learners) if self._maintenance.membership.may_vote(one)]
            last_resorts = self._leaving.union(filter(self._maintenance.quota_keeper.is_too_small, heirs))
            # Just after a start, a healthy member may not be connected yet, so brief absences do not count.
            dead = self._maintenance.absences.dead_for(int(self._timing.election_s * SECOND_NS))
            change = plan_departure(membership, member, standings, heirs, last_resorts, dead)
            try:
                return objection_to_change(membership, apply_change(membership, change), standings)
            except InvalidChange:
                others = membership.all_members() - {member}
                is_final = others.issubset(self._maintenance.absences.dead_for(HEIR_TIMEOUT_NS))
                if len(membership.voters) > 1:
                    return Objection("no other voter answers, and no learner is ready to take over", is_final=is_final)
                return Objection("it is the only voter, and no learner is ready to take over", is_final=is_final)

        learners = raft.membership.learners if member in raft.membership.voters else ()
        objection = await RollCall(
            self._roster, self._intake, self._health, self._services, self._reservations, learners
        ).objection(judge)
        if raft.membership.voters == {member} and (not change.steps if objection is None else objection.is_final):
            self._stopping_until_s = trio.current_time() + STOPPING_S
        if objection is not None:
            raise Refused(
                "quorum-at-risk",
                f"{self._roster.name_of(member)} was not removed, because {objection.reason}",
                retry_after=None if objection.is_final else 0.1,
            )
        return change

    async def _wait_until_known(self) -> None:
        """Wait until a majority of the remaining voters know, durably, that the removal is committed.

        If this leader failed before then, those voters would still need the vote of the removed member, which may
        already be switched off. Raises ``Unavailable`` after the timeout.
        """
        term, said_at = self._raft.term, 0
        with trio.move_on_after(KNOWN_TIMEOUT_S):
            while not said_at:
                try:
                    # Append an empty entry. A member that has stored it also knows that the removal before it is
                    # committed.
                    said_at, _ = self._raft.propose(b"", EntryKind.NOOP)
                    self._intake.wake()
                except ProposalDropped:
                    # Leadership is being transferred. If the transfer succeeds, the next leader's first entry has the
                    # same effect. If it fails, this leader proposes the entry again.
                    if await wait_until(
                        self._intake,
                        lambda: self._machine.applied_term > term,
                        self._timing.election_s,
                    ):
                        return
        if said_at and await wait_until(self._intake, lambda: self._machine.applied_index >= said_at, KNOWN_TIMEOUT_S):
            return
        raise Unavailable(
            "keep the removed member running for now, because a majority of the remaining voters has not yet "
            "confirmed the removal"
        )

    async def _step_down(self) -> LeaderInfo:
        """Transfer leadership to another voter, and return that voter.

        Other removals go first, because a transfer makes them fail. Two leaving leaders could otherwise pass the
        leadership back and forth, and neither would remove the other. The wait is limited, because a removal may be
        impossible until this member has left.
        """
        await poll_until(self._timing, lambda: self._removals == 1, self._timing.election_s)
        try:
            return await transfer_leadership(
                self._roster, self._intake, self._health, self._maintenance, None, avoid=self._leaving
            )
        except Refused as refused:
            raise Refused(
                "no-successor",
                "the member was not removed, because it is the leader and could not transfer leadership first: "
                f"{refused}",
                retry_after=1.0,
            ) from refused


# Plans the membership change by which a member leaves without stopping the others (docs/internals/changing-members.md).
#
# These are pure functions. A plan relies on the members' health, which may be seconds old, so the caller still checks
# it with a roll call.


def plan_departure(
    membership: Membership,
    member: Member,
    standings: Standings,
    heirs: Sequence[Member],
    last_resorts: Collection[Member],
    dead: Collection[Member],
) -> MembershipChange:
    """Return the next change towards the removal of ``member``.

    ``heirs`` are the learners that may get its vote. Those in ``last_resorts`` get it only if no other voter can lead.
    Voters in ``dead`` become learners if the others would have no working majority with them.

    The change removes ``member``, unless it is a leader that no other voter could succeed. The change then only
    promotes a learner, and the caller must transfer leadership and plan again.
    """
    removal = Step(StepKind.REMOVE, member)
    if member not in membership.voters:
        return MembershipChange((removal,))
    others = membership.voters - {member}
    has_successor = any(_is_fit(voter, standings) for voter in others)
    fit = [one for one in heirs if _is_fit(one, standings) and not (has_successor and one in last_resorts)]
    fit.sort(key=lambda one: (one in last_resorts, standings[one].health.state is not HealthState.HEALTHY))
    promotion = [Step(StepKind.ADD_VOTER, one) for one in fit[:1]]
    if promotion and not has_successor and standings[member].is_leader:
        return MembershipChange(tuple(promotion))
    remaining = Membership(others.union(fit[:1]))
    usable = {one: standing.health for one, standing in standings.items() if not standing.reserved_s}
    lost = () if spare_voters(remaining, usable) >= 0 else others.intersection(dead)
    return MembershipChange((*promotion, *(Step(StepKind.ADD_LEARNER, one) for one in sorted(lost)), removal))


def _is_fit(member: Member, standings: Standings) -> bool:
    """Return whether ``member`` could vote and lead, provided that it confirms the roll call."""
    return not replace(standings[member], is_confirmed=True).problem
