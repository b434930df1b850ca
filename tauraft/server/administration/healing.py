"""Resolves a split brain by keeping the cluster that the operator chose (`tauraft heal`, docs/internals/forming.md).

Any member of either cluster accepts the request, but a member of the discarded cluster carries it out. A member of the
kept cluster therefore forwards the request. There are two steps:

1. The kept cluster commits ``Keep``, which raises its revision and its ids above the discarded cluster's. It then
   begins a hold-off, because a program that is cut off may rely on a hold of the discarded cluster (SAFETY 55).
2. The discarded cluster commits the same ``Keep``, and then ``Dissolve``. From then on it accepts no commands, and its
   members leave it (``node.participant``).

If a step fails, both clusters keep running, and the operator can run the command again. Each ``Keep`` is numbered and
the highest number wins, so the new attempt overrides what the failed attempt committed.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, Final

import trio

from tauraft.errors import InvalidArgument, Refused, SplitBrain, Unavailable
from tauraft.fsm import Message
from tauraft.limits import MAX_SESSION_TTL_S, SECOND_NS
from tauraft.protocol.system import Dissolve, Keep, ProlongHoldOff, ShortenHoldOff
from tauraft.server.administration.node_services import NodeServices
from tauraft.server.administration.waiting import wait_until
from tauraft.server.replica import RIVAL_SILENCE_NS, Intake, LeaderInfo, Leading, Rival, Roster
from tauraft.server.state_machine import choose_floor
from tauraft.util.addresses import Contacts

MOST_CONTACTS: Final = 8
PROPOSE_AGAIN_S: Final = 1.0
COMMIT_TIMEOUT_S: Final = 8.0
LOOK_TIMEOUT_S: Final = 3.0
DISSOLVING_NS: Final = SECOND_NS  # for how much longer the discarded cluster usually renews its sessions
LONGEST_HOLD_OFF_NS: Final = round(MAX_SESSION_TTL_S * SECOND_NS) + DISSOLVING_NS
GREATEST: Final = 1 << 62  # the limit for revisions and decision numbers, safely below an overflow
SHORTEST_ID: Final = 4  # the shortest prefix of a cluster id that is accepted
AHEAD_OF_THE_CLOCK: Final = (
    "a clock is or was wrong, and fencing tokens are now ahead of it; if you restore an earlier backup, pass the "
    "highest token that was issued with --tokens-above"
)


class Healing:
    def __init__(self, roster: Roster, intake: Intake, leading: Leading, services: NodeServices) -> None:
        self._roster, self._intake, self._leading = roster, intake, leading
        self._machine = roster.machine
        self._services = services

    async def heal(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Keep one cluster and dissolve the others.

        ``arguments`` has these items:

        - ``keep`` is the id of the cluster to keep, or a prefix of that id.
        - ``contacts`` lists the members of the kept cluster. It is set only when that cluster forwards the request.
        - ``keep_ids`` makes ``cluster.ids`` continue where it was. By default, the kept cluster's ids jump ahead, so
          that they do not repeat those of a dissolved cluster.
        - ``hold_off_s`` replaces the default length of the kept cluster's hold-off. If no cluster is left to dissolve,
          it shortens the hold-off that is running.

        Raises ``SplitBrain`` if there are several clusters and ``keep`` is empty. Other failures raise ``Refused`` or
        ``Unavailable``.
        """
        contacts, hold_off_s = _contacts(arguments.get("contacts", ())), arguments.get("hold_off_s")
        if hold_off_s is not None and not 0 <= hold_off_s <= MAX_SESSION_TTL_S:
            raise InvalidArgument(
                f"the hold-off must be between 0 and {MAX_SESSION_TTL_S:g} s, got {hold_off_s}; nothing was done",
                option="hold_off",
            )
        hold_off_ns = None if hold_off_s is None else round(hold_off_s * SECOND_NS)
        if not contacts:
            with trio.move_on_after(LOOK_TIMEOUT_S):  # a node that has just started has not met the other cluster yet
                await self._services.look_around()
        own, rivals = self._roster.cluster_id, self._roster.rivals.known()
        if hold_off_ns is not None and not arguments.get("keep"):
            rivals = self._roster.rivals.known(within_ns=RIVAL_SILENCE_NS)  # a stopped one need not be dissolved first
        keep = self._meant(arguments.get("keep", ""), rivals, is_passed_on=bool(contacts))
        keep_ids = bool(arguments.get("keep_ids"))
        dissolved: list[str] = []
        warnings: list[str] = []
        if keep == own:
            for rival in () if contacts else rivals:
                request = {"keep": own.hex(), "contacts": self._own_contacts(), "keep_ids": keep_ids}
                result = await self._ask(rival.contacts, "heal", request | {"hold_off_s": hold_off_s})
                dissolved += result["dissolved"]
                warnings += result.get("warnings", ())
                self._roster.rivals.forget(rival.cluster_id)
            if hold_off_ns is not None and not (dissolved or contacts):
                await self._shorten_hold_off(hold_off_ns)
            left_s = self._hold_off_left_s()
        else:
            known = next((rival.contacts for rival in rivals if rival.cluster_id == keep), ())
            left_s, warnings = await self._dissolve_into(keep, contacts or known, hold_off_ns, keep_ids=keep_ids)
            dissolved.append(own.hex())
        result = {"kept": keep.hex(), "dissolved": dissolved, "hold_off_s": left_s}
        return result | ({"warnings": warnings} if warnings else {})

    async def keep(self, arguments: dict[str, Any]) -> dict[str, Any]:
        """Commit the decision to keep this cluster and discard another one, and return the decision's number.

        When a split brain is healed, a member of the cluster that is to be discarded sends this request.
        """
        cluster_id, number, floor = arguments.get("cluster_id"), arguments.get("number"), arguments.get("floor")
        if type(number) is not int or type(floor) is not int or not 1 <= number < GREATEST or not 0 <= floor < GREATEST:
            raise InvalidArgument(
                "`tauraft heal` received a malformed request from another node: expected 'number' (at least 1) and "
                f"'floor' (at least 0) to be ints below 2**62, got {number!r:.50} and {floor!r:.50}; nothing was done",
                option="number",
            )
        hold_off_ns = arguments.get("hold_off_ns", 0)
        if type(hold_off_ns) is not int or not 0 <= hold_off_ns <= LONGEST_HOLD_OFF_NS:
            raise InvalidArgument(
                "`tauraft heal` received a malformed request from another node: expected 'hold_off_ns' to be an int "
                f"of at most {LONGEST_HOLD_OFF_NS}, got {hold_off_ns!r:.50}; nothing was done",
                option="hold_off_ns",
            )
        if cluster_id != self._roster.cluster_id.hex():
            raise Refused(
                "another-cluster",
                f"the request is for cluster {cluster_id!s:.64}, but this node is in cluster "
                f"{self._roster.cluster_id.hex()}; nothing was done",
            )
        number = max(number, self._newest_number() + 1)
        raises_ids = not arguments.get("keep_ids")
        await self._decide(Keep(number, self._roster.cluster_id, floor, raises_ids))
        if hold_off_ns:
            await self._hold_off(hold_off_ns)
        return {"number": number, "raised_ids": raises_ids, "hold_off_s": self._hold_off_left_s()}

    async def _hold_off(self, duration_ns: int) -> None:
        # The caller has just committed an entry, so this time is recent.
        until_ns = self._machine.state.now_ns + duration_ns
        await self._commit(ProlongHoldOff(duration_ns), lambda: (self._machine.hold_off.ends_ns or 0) >= until_ns)

    async def _shorten_hold_off(self, duration_ns: int) -> None:
        machine = self._machine

        def is_done() -> bool:
            return (machine.hold_off.ends_ns or 0) <= machine.state.now_ns + duration_ns

        await self._commit(ShortenHoldOff(duration_ns), is_done)

    def _hold_off_left_s(self) -> int:
        left_ns = (self._machine.hold_off.ends_ns or 0) - self._leading.now_of_reads_ns(0)
        return max(0, math.ceil(left_ns / SECOND_NS))

    def _meant(self, said: Any, rivals: Sequence[Rival], *, is_passed_on: bool) -> bytes:
        own = self._roster.cluster_id
        known = [own, *(rival.cluster_id for rival in rivals)]
        if not isinstance(said, str):
            raise InvalidArgument("keep must be a cluster id as a str", option="keep")
        if is_passed_on:
            return _cluster_id(said)
        if not said and len(known) > 1:
            raise SplitBrain(
                f"there are {len(known)} clusters of this name with data: {', '.join(one.hex() for one in known)}; nothing was done: "
                "choose the one to keep with --keep",
                clusters=tuple(one.hex() for one in known),
            )
        found = [one for one in known if not said or (len(said) >= SHORTEST_ID and one.hex().startswith(said.lower()))]
        if len(found) != 1:
            raise Refused(
                "no-such-cluster",
                f"{said!r} is not the id of a cluster that this node knows ({', '.join(one.hex() for one in known)}); "
                "nothing was done. To see the other cluster's id, run `tauraft status` on one of its nodes",
            )
        return found[0]

    def _own_contacts(self) -> Contacts:
        others = sorted(
            {member.peer_id for member in self._roster.raft.membership.all_members()} - {self._roster.peer_id}
        )
        return tuple(
            (peer_id, self._roster.addresses_of(peer_id)) for peer_id in [self._roster.peer_id, *others][:MOST_CONTACTS]
        )

    async def _ask(self, contacts: Contacts, method: str, arguments: dict[str, Any]) -> dict[str, Any]:
        """Send a request to the members of another cluster in turn, and return the first answer."""
        forward, why = self._services.forward, "none is known"
        for peer_id, addresses in contacts if forward is not None else ():
            assert forward is not None
            try:
                told: dict[str, Any] = await forward(LeaderInfo(peer_id, addresses), method, arguments)
                return told
            except Unavailable as error:
                why = str(error)
        raise Unavailable(
            f"no member of the other cluster completed the request ({why}). Check that both clusters have a leader, and "
            "run this again. If the cluster to discard cannot elect a leader, stop its nodes and run "
            "`tauraft set-aside` on each instead. Fencing tokens and ids may then repeat, unless you also stop the "
            "kept cluster and run `tauraft recover` on it"
        )

    async def _dissolve_into(
        self, keep: bytes, contacts: Contacts, hold_off_ns: int | None, *, keep_ids: bool
    ) -> tuple[int, list[str]]:
        """End this cluster, so that its nodes join the cluster whose id is ``keep``.

        Return the seconds that are left of the kept cluster's hold-off, and warnings for the operator.
        """
        machine = self._machine
        floor = choose_floor(machine.state.revision, self._roster.clock.wall_ns(), machine.state.wall_ns)
        # Sessions that hold nothing count too, because they can take a hold until this cluster has dissolved.
        needed_ns = max((session.ttl_ns + DISSOLVING_NS for session in machine.sessions), default=0)
        request = {
            "cluster_id": keep.hex(),
            "number": self._newest_number() + 1,
            "floor": floor.revision,
            "keep_ids": keep_ids,
            "hold_off_ns": needed_ns if hold_off_ns is None else hold_off_ns,
        }
        kept = await self._ask(contacts, "keep", request)
        number = kept["number"]
        await self._decide(Keep(number, keep, 0))
        await self._commit(Dissolve(keep, contacts, number), lambda: machine.state.ending is not None)
        return kept.get("hold_off_s", 0), [] if floor.is_certain else [AHEAD_OF_THE_CLOCK]

    def _newest_number(self) -> int:
        newest = self._machine.system.decisions.get(0)
        return 0 if newest is None else newest.number

    async def _decide(self, command: Keep) -> None:
        decisions = self._machine.system.decisions
        wanted = command.number, command.cluster_id

        def newest() -> tuple[int, bytes]:
            found = decisions.get(0)
            return (0, b"") if found is None else (found.number, found.cluster_id)

        await self._commit(command, lambda: newest() >= wanted)
        if newest() != wanted:
            raise Refused(
                "overtaken",
                "another `tauraft heal` is in progress, so this command stopped without discarding a cluster; check "
                "the result with `tauraft status`",
            )

    async def _commit(self, command: Message[Any], is_done: Callable[[], bool]) -> None:
        with trio.move_on_after(COMMIT_TIMEOUT_S):
            while not is_done():
                if self._machine.state.ending is not None:
                    raise Refused("dissolved", "this cluster is dissolved already; nothing was done")
                self._intake.propose_system(command)
                await wait_until(self._intake, is_done, PROPOSE_AGAIN_S)  # a leader change can lose the proposal
        if not is_done():
            raise Unavailable(
                "a step of `tauraft heal` is not committed yet; check `tauraft status`, and run this again"
            )


def _cluster_id(said: str) -> bytes:
    try:
        return bytes.fromhex(said)
    except ValueError as error:
        raise InvalidArgument(f"{said!r} is not a cluster id: expected hexadecimal digits", option="keep") from error


def _contacts(said: Any) -> Contacts:
    try:
        return tuple((str(peer_id), tuple(map(str, addresses))) for peer_id, addresses in said)[:MOST_CONTACTS]
    except (TypeError, ValueError) as error:
        raise InvalidArgument("contacts must be pairs of a peer id and its addresses", option="contacts") from error
