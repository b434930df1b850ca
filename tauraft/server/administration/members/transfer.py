"""Transfers leadership on request: chooses the successor, waits until it leads, and reports a failure with its cause."""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

import trio

from tauraft.core import Member
from tauraft.errors import Refused, Unavailable
from tauraft.server.administration.members.lookup import member_named
from tauraft.server.administration.waiting import must_lead, poll_until
from tauraft.server.replica import HealthState, LeaderInfo, Replica, name_of

TIMEOUT_S: Final = 10.0  # allows for a leader that needs seconds for each write
MAX_LAG_S: Final = 1.0  # a voter that is not ready yet may take over if it lags less than this
MAX_ATTEMPTS: Final = 3  # each attempt blocks all writes for up to an election timeout


async def transfer_leadership(replica: Replica, to: str | None, avoid: Collection[Member] = ()) -> LeaderInfo:
    """Transfer leadership to the voter named ``to``, or else to the most suitable voter. Return the new leader.

    Other voters are preferred to the voters in ``avoid``. Raises ``Refused`` if the transfer failed and this replica is
    still the leader. Raises ``Unavailable`` if this replica has stepped down, but cannot confirm that the chosen member
    took over.
    """
    must_lead(replica)
    raft = replica.raft
    target = _target(replica, to, avoid)
    failed: set[Member] = set()
    # The successor must not hand back just because its plugins are older (SAFETY 118).
    replica.newest_leader.note_request(is_named=to is not None, stays=target == replica.me)
    with trio.move_on_after(TIMEOUT_S):
        for _ in range(MAX_ATTEMPTS):
            if target == replica.me or not raft.is_leader or target not in raft.membership.voters:
                break
            raft.transfer(target)
            replica.wake()
            await poll_until(replica, lambda: raft.status().transferee is None, TIMEOUT_S)
            if to is None and raft.is_leader:
                failed.add(target)
                target = _target(replica, None, avoid, failed)
        await poll_until(replica, lambda: raft.leader is not None, TIMEOUT_S)
    if raft.is_leader and target != replica.me:
        replica.newest_leader.forget_request()
    return _successor(replica, replica.me.peer_id, None if to is None else target.peer_id)


async def await_successor(replica: Replica, former: str, wanted: str | None) -> LeaderInfo:
    """Wait until this replica knows the new leader. Call this after asking the leader ``former`` for a transfer.

    The answer from ``former`` can arrive before the first message of its successor. Raises the same errors as
    ``transfer_leadership``.
    """

    def has_ended() -> bool:
        leader = replica.raft.leader
        return leader is not None and (leader.peer_id != former or wanted == former)

    await poll_until(replica, has_ended, MAX_ATTEMPTS * replica.timing.election_s)
    return _successor(replica, former, wanted)


def _successor(replica: Replica, former: str, wanted: str | None) -> LeaderInfo:
    leader, member = replica.leader, replica.raft.leader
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
            f"no other voter took over in time, so {name_of(replica, member)} is still the leader; `tauraft status` "
            "shows the members' health",
            retry_after=1.0,
        )
    raise Unavailable(
        f"the leader has stepped down, but {name_of(replica, member)} was elected instead of the wanted member",
        outcome="unknown",
    )


def _target(replica: Replica, name: str | None, avoid: Collection[Member], failed: Collection[Member] = ()) -> Member:
    """Choose the next leader: the voter called ``name``, or else the most suitable other voter.

    Raises ``Refused`` if it cannot take over. The voters in ``failed`` ignored an earlier attempt, and are chosen last.
    """
    voters, progress = replica.raft.membership.voters, replica.raft.status().progress
    if name is not None:
        named = member_named(replica, name)
        candidates = [named] if named in voters else []
    else:
        candidates = [member for member in sorted(voters) if member in progress]
    if not candidates:
        called = "" if name is None else f" called {name!r:.100}"
        raise Refused("no-target", f"there is no other voter{called} to transfer leadership to; nothing changed")
    if candidates == [replica.me]:
        return replica.me
    health = replica.health.members()
    # Just after an election, a member's health is not known yet. Such a member is accepted, and the transfer itself
    # shows whether it can lead.
    able = [
        member
        for member in candidates
        if (health[member].is_ready or (health[member].is_progressing and health[member].lag_s < MAX_LAG_S))
        and health[member].state is not HealthState.MISSING_PLUGIN
    ]
    if not able:
        why = "; ".join(f"{name_of(replica, member)} {health[member].describe()}" for member in candidates)
        raise Refused("no-successor", f"leadership was not transferred: {why}", retry_after=1.0)

    def fitness(member: Member) -> tuple[bool, bool, bool, bool, bool, tuple[int, ...]]:
        is_healthy = health[member].state is HealthState.HEALTHY
        return (
            member not in failed,
            replica.upkeep.runs_all(member),
            member not in avoid,
            health[member].is_ready,
            is_healthy,
            replica.releases.ranks_of(member),
        )

    return max(able, key=lambda member: (fitness(member), progress[member].match))
