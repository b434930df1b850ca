"""Transfers leadership on request: chooses the successor, waits until it leads, and reports a failure with its cause."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import trio

from tauraft.core import Member
from tauraft.errors import Refused, Unavailable
from tauraft.server.administration.members.lookup import member_named
from tauraft.server.administration.waiting import must_lead, poll_until
from tauraft.server.replica import HealthMonitor, HealthState, Intake, LeaderInfo, Maintenance, Roster

TIMEOUT_S: Final = 10.0  # allows for a leader that needs seconds for each write
MAX_LAG_S: Final = 1.0  # a voter that is not ready yet may take over if it lags less than this
MAX_ATTEMPTS: Final = 3  # each attempt blocks all writes for up to an election timeout


async def transfer_leadership(
    roster: Roster,
    intake: Intake,
    health: HealthMonitor,
    maintenance: Maintenance,
    to: str | None,
    avoid: Collection[Member] = (),
) -> LeaderInfo:
    """Transfer leadership to the voter named ``to``, or else to the most suitable voter. Return the new leader.

    Other voters are preferred to the voters in ``avoid``. Raises ``Refused`` if the transfer failed and this replica is
    still the leader. Raises ``Unavailable`` if this replica has stepped down, but cannot confirm that the chosen member
    took over.
    """
    must_lead(roster)
    raft = roster.raft
    target = _target(roster, health, maintenance, to, avoid)
    failed: set[Member] = set()
    # The successor must not hand back just because its plugins are older (SAFETY 118).
    maintenance.newest_leader.note_request(is_named=to is not None, stays=target == roster.me)
    with trio.move_on_after(TIMEOUT_S):
        for _ in range(MAX_ATTEMPTS):
            if target == roster.me or not raft.is_leader or target not in raft.membership.voters:
                break
            raft.transfer(target)
            intake.wake()
            await poll_until(roster.timing, lambda: raft.status().transferee is None, TIMEOUT_S)
            if to is None and raft.is_leader:
                failed.add(target)
                target = _target(roster, health, maintenance, None, avoid, failed)
        await poll_until(roster.timing, lambda: raft.leader is not None, TIMEOUT_S)
    if raft.is_leader and target != roster.me:
        maintenance.newest_leader.forget_request()
    return _successor(roster, roster.me.peer_id, None if to is None else target.peer_id)


async def await_successor(roster: Roster, former: str, wanted: str | None) -> LeaderInfo:
    """Wait until this replica knows the new leader. Call this after asking the leader ``former`` for a transfer.

    The answer from ``former`` can arrive before the first message of its successor. Raises the same errors as
    ``transfer_leadership``.
    """

    def has_ended() -> bool:
        leader = roster.raft.leader
        return leader is not None and (leader.peer_id != former or wanted == former)

    await poll_until(roster.timing, has_ended, MAX_ATTEMPTS * roster.timing.election_s)
    return _successor(roster, former, wanted)


def _successor(roster: Roster, former: str, wanted: str | None) -> LeaderInfo:
    leader, member = roster.leader, roster.raft.leader
    if leader is None or member is None:
        raise Unavailable(
            "the leader has stepped down, but no successor has been elected yet: check `tauraft status`",
            outcome="unknown",
        )
    if leader.peer_id == wanted or (wanted is None and leader.peer_id != former):
        return leader
    if leader.peer_id == former:
        raise Refused(
            "no-successor",
            f"no other voter took over in time, so {roster.name_of(member)} is still the leader; `tauraft status` "
            "shows the members' health",
            retry_after=1.0,
        )
    raise Unavailable(
        f"the leader has stepped down, but {roster.name_of(member)} was elected instead of the wanted member",
        outcome="unknown",
    )


def _target(
    roster: Roster,
    health: HealthMonitor,
    maintenance: Maintenance,
    name: str | None,
    avoid: Collection[Member],
    failed: Collection[Member] = (),
) -> Member:
    """Choose the next leader: the voter called ``name``, or else the most suitable other voter.

    Raises ``Refused`` if it cannot take over. The voters in ``failed`` ignored an earlier attempt, and are chosen last.
    """
    voters, progress = roster.raft.membership.voters, roster.raft.status().progress
    if name is not None:
        named = member_named(roster, name)
        candidates = [named] if named in voters else []
    else:
        candidates = [member for member in sorted(voters) if member in progress]
    if not candidates:
        called = "" if name is None else f" called {name!r:.100}"
        raise Refused("no-target", f"there is no other voter{called} to transfer leadership to; nothing changed")
    if candidates == [roster.me]:
        return roster.me
    seen = health.members()
    # Just after an election, a member's health is not known yet. Such a member is accepted, and the transfer itself
    # shows whether it can lead.
    able = [
        member
        for member in candidates
        if (seen[member].is_ready or (seen[member].is_progressing and seen[member].lag_s < MAX_LAG_S))
        and seen[member].state is not HealthState.MISSING_PLUGIN
    ]
    if not able:
        why = "; ".join(f"{roster.name_of(member)} {seen[member].describe()}" for member in candidates)
        raise Refused("no-successor", f"leadership was not transferred: {why}", retry_after=1.0)

    def fitness(member: Member) -> tuple[bool, bool, bool, bool, bool, tuple[int, ...]]:
        is_healthy = seen[member].state is HealthState.HEALTHY
        return (
            member not in failed,
            roster.runs_all(member),
            member not in avoid,
            seen[member].is_ready,
            is_healthy,
            maintenance.releases.ranks_of(member),
        )

    return max(able, key=lambda member: (fitness(member), progress[member].match))
