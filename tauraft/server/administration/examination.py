"""Collects the facts that `tauraft doctor` needs from each member.

The client asks one member, which asks all the others over the members' own connections. This module only collects.
``doctor.findings`` decides what is a problem.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

import trio

from tauraft.core import Member
from tauraft.errors import TauraftError
from tauraft.limits import SECOND_NS
from tauraft.protocol import MalformedFrame
from tauraft.server.administration import quota, report
from tauraft.server.administration.members.reservations import Reservations
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.administration.waiting import poll_until
from tauraft.server.replica import HealthState, LeaderInfo, Replica
from tauraft.transport.transport import TransportError
from tauraft.util.logs import get_logger

TIMEOUT_S: Final = 5.0
# Every member is catching up for a moment after an election, so shorter episodes are not reported.
BRIEF_S: Final = 1.0

_log: Final = get_logger("tauraft.node")

Facts: TypeAlias = dict[str, Any]


class Examination:
    def __init__(self, replica: Replica, services: NodeServices, reservations: Reservations) -> None:
        self._reservations = reservations
        self.incidents = IncidentLog(replica.clock.monotonic_ns)
        self._replica, self._clock, self._services = replica, replica.clock, services

    async def examine(self, arguments: Facts) -> Facts:
        """Return the facts about this member."""
        replica = self._replica
        others = sorted(replica.raft.membership.all_members() - {replica.roster.me})
        addresses = [address for member in others for address in replica.roster.addresses_of(member.peer_id)]
        leader = replica.raft.leader
        # Left out below, because `tauraft doctor` builds its own health findings from one view of all members.
        of_health = report.of_health(replica)
        return {
            "cluster_id": replica.roster.cluster_id.hex(),
            "leader": None if leader is None else leader.peer_id,
            "connected": [member.peer_id for member in others if replica.roster.is_connected(member.peer_id)],
            "warnings": [text for text in report.warnings(replica) if text not in of_health],
            "level": replica.machine.state.level,
            "topics": report.topics(replica),
            "stop_reserved_s": self._reservations.remaining_s(),
            "backup_age_s": report.backup_age_s(replica),
            "quota": quota.facts(replica.machine, replica.maintenance.quota_keeper),
            "incidents": self.incidents.recent(),
            "slow_handlers": [
                {"plugin": plugin, "handler": handler, "calls": calls.count, "longest_s": calls.longest_ns / 1e9}
                for (plugin, handler), calls in sorted(replica.machine.runner.monitor.recently_slow().items())
            ],
            # Check the reason for the suspension, because a plugin is also suspended while it is missing, or when its
            # timers hold back the cluster's clock.
            "diverged": [name for name, row in replica.machine.system.manifest.items() if "differ" in row.suspended],
            **await self._services.facts_of_node(addresses),
        }

    async def examine_all(self, arguments: Facts) -> list[Facts]:
        """Return the facts about every member. For one that did not answer, ``error`` says why."""
        replica = self._replica
        told = {member: self._known_of(member) for member in sorted(replica.raft.membership.all_members())}
        async with trio.open_nursery() as tasks:
            for member, facts in told.items():
                tasks.start_soon(self._ask_one, member, facts)
        # Read the members' health last, so that it already reflects a member that has only just failed.
        healths = replica.health.members()
        leader = replica.raft.leader
        is_from_leader = leader in healths and healths[leader].state not in (
            HealthState.UNKNOWN,
            HealthState.UNREACHABLE,
        )
        for member in told.keys() & healths.keys():
            health = healths[member]
            is_brief = health.state is HealthState.CATCHING_UP and max(health.since_s, health.lag_s) < BRIEF_S
            told[member]["health"] = {
                "state": HealthState.UNKNOWN.value if is_brief else health.state.value,
                "description": health.describe(),
                "counts_for_quorum": health.counts_for_quorum,
                "is_ready": health.is_ready,
                "is_progressing": health.is_progressing,
                "since_s": health.since_s,
                "is_from_leader": is_from_leader,
            }
        return list(told.values())

    def _known_of(self, member: Member) -> Facts:
        replica = self._replica
        membership = replica.raft.membership
        return {
            "peer_id": member.peer_id,
            "name": replica.roster.name_of(member),
            "is_voter": member in membership.voters | membership.outgoing,
            "addresses": list(replica.roster.addresses_of(member.peer_id)),
        }

    async def _ask_one(self, member: Member, told: Facts) -> None:
        """Ask one member for its diagnostics, and add them to ``told``.

        ``asked_ns`` and ``answered_ns`` record when the request was sent and answered, so that clock skew can be
        estimated.
        """
        told["asked_ns"] = self._clock.wall_ns()
        try:
            if member == self._replica.roster.me:
                told |= await self.examine({})
            elif self._services.ask is not None:
                with trio.fail_after(TIMEOUT_S):
                    answer = await self._services.ask(
                        LeaderInfo(member.peer_id, tuple(told["addresses"])), "examine", {}
                    )
                if (
                    answer.get("cluster_id", self._replica.roster.cluster_id.hex())
                    == self._replica.roster.cluster_id.hex()
                ):
                    told |= answer
                else:  # the member was restored or recovered, so its facts describe another cluster
                    told["error"] = f"it now belongs to another cluster with the same name, {answer['cluster_id']}"
                    told["is_elsewhere"] = True
        except trio.TooSlowError, TimeoutError:
            told["error"] = f"no answer within {TIMEOUT_S:g} s"
            await self._until_missed(member)
        except TransportError as error:
            told["error"] = str(error)
            await self._until_missed(member)
        except (TauraftError, MalformedFrame) as error:
            told["error"] = str(error)
        except Exception as error:  # the other members' facts are still worth having
            _log.exception("the examination of %s failed", told["name"])
            told["error"] = f"the check failed with {type(error).__name__}"
        told["answered_ns"] = self._clock.wall_ns()

    async def _until_missed(self, member: Member) -> None:
        """Give the health monitoring time to notice that ``member`` has stopped answering.

        A request to a frozen member fails before the monitoring reacts. Without this wait, the member would be reported
        as running.
        """
        health = self._replica.health

        def is_missed() -> bool:
            found = health.members().get(member)
            return found is None or not found.counts_for_quorum

        await poll_until(
            self._replica.roster.timing, is_missed, (health.limits.silent_ns + health.limits.behind_ns) / SECOND_NS
        )


# Keeps the incidents that a member's clients report (``facade.hold_tracking.incidents``) in memory, for `tauraft
# doctor`.

KEPT_NS: Final = 3_600 * SECOND_NS
MAX_INCIDENTS: Final = 20
MAX_CHARACTERS: Final = 600


class IncidentLog:
    """The latest incident of each process and kind. Any client can report one, so its text is limited and cleaned."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._latest: dict[tuple[str, str], tuple[int, str, str]] = {}

    async def add(self, arguments: dict[str, Any]) -> None:
        process, kind, text, remedy = (
            "".join(filter(str.isprintable, arguments[name][:MAX_CHARACTERS]))
            for name in ("process", "kind", "text", "remedy")
        )
        self._latest.pop((process, kind), None)
        self._latest[process, kind] = self._clock() - max(0, arguments["age_ns"]), text, remedy
        if len(self._latest) > MAX_INCIDENTS:
            del self._latest[next(iter(self._latest))]

    def recent(self) -> list[dict[str, Any]]:
        now_ns = self._clock()
        return [
            {"process": process, "text": text, "remedy": remedy, "age_s": (now_ns - at_ns) / SECOND_NS}
            for (process, _), (at_ns, text, remedy) in self._latest.items()
            if now_ns - at_ns < KEPT_NS
        ]
