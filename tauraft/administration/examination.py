"""Collects the facts that `tauraft doctor` needs from each member.

The client asks one member, which asks all the others over the members' own connections. This module only collects.
``facade.findings`` decides what is a problem.
"""

from __future__ import annotations

from typing import Any, Final, TypeAlias

import trio

from tauraft.administration import quota, report
from tauraft.administration.surroundings import Surroundings
from tauraft.core import Member
from tauraft.errors import TauraftError
from tauraft.protocol import MalformedFrame
from tauraft.replica import LeaderInfo, Replica, name_of
from tauraft.transport.transport import TransportError

TIMEOUT_S: Final = 5.0

Facts: TypeAlias = dict[str, Any]


class Examination:
    def __init__(self, replica: Replica, around: Surroundings) -> None:
        self._replica, self._clock, self._around = replica, replica.clock, around

    async def examine(self, arguments: Facts) -> Facts:
        """Return the facts about this member."""
        replica = self._replica
        others = sorted(replica.raft.membership.all_members() - {replica.me})
        addresses = [address for member in others for address in replica.addresses_of(member.peer_id)]
        leader = replica.raft.leader
        return {
            "cluster_id": replica.cluster_id.hex(),
            "leader": None if leader is None else leader.peer_id,
            "connected": [member.peer_id for member in others if replica.is_connected(member.peer_id)],
            "warnings": [text for text in report.warnings(replica) if text not in report.unreachable(replica)],
            "quota": quota.facts(replica),
            "slow_handlers": [
                {"plugin": plugin, "handler": handler, "calls": calls.count, "longest_s": calls.longest_ns / 1e9}
                for (plugin, handler), calls in sorted(replica.machine.monitor.recently_slow().items())
            ],
            # A plugin is also suspended while it is missing, or when its timers hold the clock back.
            "diverged": [name for name, row in replica.machine.system.manifest.items() if "differ" in row.suspended],
            **await self._around.facts_of_node(addresses),
        }

    async def examine_all(self, arguments: Facts) -> list[Facts]:
        """Return the facts about every member. For one that did not answer, ``error`` says why."""
        told: list[Facts] = []
        async with trio.open_nursery() as tasks:
            for member in sorted(self._replica.raft.membership.all_members()):
                told.append(self._known_of(member))
                tasks.start_soon(self._ask_one, member, told[-1])
        return told

    def _known_of(self, member: Member) -> Facts:
        replica = self._replica
        membership = replica.raft.membership
        return {
            "peer_id": member.peer_id,
            "name": name_of(replica, member),
            "is_voter": member in membership.voters | membership.outgoing,
            "addresses": list(replica.addresses_of(member.peer_id)),
        }

    async def _ask_one(self, member: Member, told: Facts) -> None:
        """Add a member's facts to ``told``. If its clock agrees with ours, its time lies between ``asked_ns`` and
        ``answered_ns``.
        """
        told["asked_ns"] = self._clock.wall_ns()
        try:
            if member == self._replica.me:
                told |= await self.examine({})
            elif self._around.ask is not None:
                with trio.fail_after(TIMEOUT_S):
                    answer = await self._around.ask(LeaderInfo(member.peer_id, tuple(told["addresses"])), "examine", {})
                if answer.get("cluster_id", self._replica.cluster_id.hex()) == self._replica.cluster_id.hex():
                    told |= answer
                else:  # it was restored or recovered, so its facts are about another cluster
                    told["error"] = f"it runs in another cluster of this name now, {answer['cluster_id']}"
        except (trio.TooSlowError, TimeoutError):
            told["error"] = f"no answer within {TIMEOUT_S:g} s"
        except (TauraftError, TransportError, MalformedFrame) as error:
            told["error"] = str(error)
        told["answered_ns"] = self._clock.wall_ns()
