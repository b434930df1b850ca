"""Decides when to relay client requests to another member, and chooses that member (docs/internals/relaying.md).

To test a member, this module makes a linearizable read on it, which must complete in time. This detects every cause of
failure, from a broken link to a long catch-up. Requests are relayed while the local member fails the test and another
member, the *relay target*, passes it. Relaying ends once the local member has kept passing the test for a probation
period. That period doubles whenever the local member fails again soon after relaying has ended.

No tests run while the local member is healthy. The command service starts them by calling ``suspect`` when something
looks wrong. ``relay.py`` switches the clients' connections. All durations in this module are multiples of the election
timeout, so that they suit the network's latency.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, Protocol, TypeAlias

import trio

from tauraft.errors import TauraftError
from tauraft.protocol import MalformedFrame, Welcome
from tauraft.server.replica import ServedReplica
from tauraft.server.service.relay.calls import MemberCalls
from tauraft.transport.transport import MessageStream, TransportError
from tauraft.util.logs import get_logger

_log = get_logger("tauraft.node")

READ_WITHIN: Final = 1.0  # A member that takes longer to confirm a read fails the test.
POLL_EVERY: Final = 0.2
# How long to wait for the local member before testing other members. The first value applies while the local member
# knows no leader, and the second just after it has started.
WAIT_WITHOUT_LEADER: Final = 0.2
WAIT_AT_START: Final = 1.5
# How long to wait for the local member to recover after another member has passed the test. After an election, both
# recover at about the same time.
LAST_CHANCE: Final = 0.5
SEARCH_FOR: Final = 2.0
SEARCH_AT_ONCE: Final = 6  # how many members are tested concurrently
ROUND_EVERY: Final = 1.0
RETURN_AFTER: Final = 5.0
LONGEST_RETURN_AFTER: Final = 60.0
FORGIVE_AFTER: Final = 300.0  # a failure after this much healthy time does not double the probation period
FINISH_CALLS_WITHIN: Final = 20.0

Connect: TypeAlias = Callable[[str], Awaitable[MessageStream]]  # opens a command stream to a member, given its peer id
CONNECTION_ERRORS: Final = (TransportError, MalformedFrame, TauraftError, OSError)


class RouteUser(Protocol):
    """The callbacks through which ``RelayRoute.run`` switches clients between the local member and a relay target."""

    @property
    def has_calls_in_flight(self) -> bool:
        """Whether an administrative call is in flight. Disconnecting its client now would lose the result."""

    def route_changed(self) -> None:
        """Reconnect the clients, because ``RelayRoute.through`` has changed and another member now serves them."""

    def route_checked(self, *, has_closed_dead_sessions: bool) -> None:
        """Handle a successful health probe of the member to which requests are being relayed."""

    def no_route(self) -> None:
        """Handle a failed search: no other member was found that can serve the clients' requests."""

    def outage_ended(self) -> None:
        """Handle the end of relaying: the local member works again, or there is no other member to relay to."""


class _OwnTest:
    """Probes whether the local member can complete linearizable reads, with one read in flight at a time."""

    def __init__(self, replica: ServedReplica) -> None:
        self._replica = replica
        self._asked_s: float | None = None
        self._limit_s = READ_WITHIN * replica.roster.timing.election_s
        self._passed_since_s: float | None = None

    @property
    def is_blocked(self) -> bool:
        """Whether the local member is known to be unable to serve, so that waiting for a probe is pointless."""
        return not self._replica.availability.answers_commands

    def passed_for_s(self) -> float | None:
        """Return for how many seconds the local member has passed every probe, or None if it is failing."""
        now_s = trio.current_time()
        if self.is_blocked or (self._asked_s is not None and now_s - self._asked_s > self._limit_s):
            self._passed_since_s = None
        return None if self._passed_since_s is None else now_s - self._passed_since_s

    def forget(self) -> None:
        self._passed_since_s = None

    def ask(self) -> None:
        if self._asked_s is None and not self.is_blocked:
            self._asked_s = trio.current_time()
            self._replica.intake.read_index(partial(self._answered, self._asked_s))

    def _answered(self, asked_s: float, index: int | None) -> None:
        self._asked_s, now_s = None, trio.current_time()
        if index is None or now_s - asked_s > self._limit_s:
            self._passed_since_s = None
        elif self._passed_since_s is None:
            self._passed_since_s = now_s


class RelayRoute:
    """Chooses the *relay target*: another member, which serves client requests while the local member cannot.

    ``has_ended`` reports whether the local process with a given presence id has exited.
    """

    def __init__(self, replica: ServedReplica, connect: Connect, has_ended: Callable[[str], bool] | None) -> None:
        self._replica, self._connect, self._has_ended = replica, connect, has_ended
        self._election_s = replica.roster.timing.election_s
        self._own = _OwnTest(replica)
        self.leader = ""  # the leader that the relay target last reported
        self._wake = trio.Event()
        self._return_after = RETURN_AFTER
        self._returned_s = float("-inf")
        self.is_starting = True  # the local member has not passed the test since it started
        self._tasks: trio.Nursery

    @property
    def through(self) -> str:
        """The peer id of the member to which client requests are being relayed, or "" if they are served locally."""
        return self._replica.availability.relayed_through

    def others(self) -> list[str]:
        """Return the peer ids of the other members, voters first."""
        membership = self._replica.roster.raft.membership
        members = sorted(membership.all_members(), key=lambda member: (member not in membership.voters, member))
        return list(dict.fromkeys(one.peer_id for one in members if one.peer_id != self._replica.roster.peer_id))

    def suspect(self) -> None:
        """Schedule a health probe of the local member or, while requests are being relayed, of the relay target."""
        self._wake.set()

    async def run(self, user: RouteUser) -> None:
        async with trio.open_nursery() as self._tasks:
            while True:
                if self.others():
                    await self._follow_outage(user)
                self.is_starting, self._wake = False, trio.Event()
                user.outage_ended()
                await self._wake.wait()

    async def _follow_outage(self, user: RouteUser) -> None:
        """Relay the clients' requests to any working member for as long as the local member cannot serve them."""
        self._own.forget()
        wait = (
            WAIT_AT_START if self.is_starting else READ_WITHIN if self._replica.roster.leader else WAIT_WITHOUT_LEADER
        )
        if not self._own.is_blocked and await self._recovers_within(wait):
            return
        while self.others():
            member = await self._search()
            if not member:
                user.no_route()
                if await self._recovers_within(ROUND_EVERY):
                    return
            elif (not self._own.is_blocked and await self._recovers_within(LAST_CHANCE)) or await self._relay(
                member, user
            ):
                return

    async def _recovers_within(self, elections: float) -> bool:
        with trio.move_on_after(elections * self._election_s):
            while self._own.passed_for_s() is None:
                self._own.ask()
                await trio.sleep(POLL_EVERY * self._election_s)
        return self._own.passed_for_s() is not None

    async def _relay(self, member: str, user: RouteUser) -> bool:
        """Relay requests to ``member``, and switch to another member if it fails.

        Return True if relaying ended because the local member recovered.
        """
        is_relapse = trio.current_time() - self._returned_s < FORGIVE_AFTER * self._election_s
        self._return_after = min(2 * self._return_after, LONGEST_RETURN_AFTER) if is_relapse else RETURN_AFTER
        while member and not self._may_return(user):
            self._switch(member, user)
            self._wake = trio.Event()
            self._own.ask()
            if await self._check(member, user):
                await trio.sleep(POLL_EVERY * self._election_s)
                with trio.move_on_after((ROUND_EVERY - POLL_EVERY) * self._election_s):
                    # ``start()`` waits for the end of the relaying, so notice at once that the member has caught up.
                    is_catching_up = self.is_starting and self._replica.roster.leader and not self._own.is_blocked
                    await (self._recovers_within(ROUND_EVERY) if is_catching_up else self._wake.wait())
            elif self._own.passed_for_s() is None:
                await trio.sleep(POLL_EVERY * self._election_s)
                member = await self._search()
            else:
                break
        self._switch("", user)
        has_recovered = self._own.passed_for_s() is not None
        if has_recovered and not self.is_starting:
            self._returned_s = trio.current_time()
        return has_recovered

    def _may_return(self, user: RouteUser) -> bool:
        passed_s = self._own.passed_for_s()
        if passed_s is None:
            return False
        # No probation period is needed for a member that was only catching up after its start. Nor is it needed for the
        # leader, through which every request passes anyway.
        needed = 0.0 if self.is_starting or self._replica.roster.is_leader else self._return_after
        if user.has_calls_in_flight:
            needed += FINISH_CALLS_WITHIN
        return passed_s >= needed * self._election_s

    def _switch(self, member: str, user: RouteUser) -> None:
        replica = self._replica
        if member == replica.availability.relayed_through:
            return
        replica.availability.relayed_through = member
        log = _log.info if self.is_starting and replica.roster.leader and not self._own.is_blocked else _log.warning
        if member:
            log(
                "%s: this member %s; it forwards client requests to member %s",
                replica.roster.namespace,
                self._trouble(),
                member,
            )
        elif self._own.passed_for_s() is None:
            log(
                "%s: this member has stopped forwarding client requests, because no other member can serve them",
                replica.roster.namespace,
            )
        else:
            log("%s: this member has recovered and serves client requests itself again", replica.roster.namespace)
        user.route_changed()

    def _trouble(self) -> str:
        replica = self._replica
        if replica.availability.missing_plugin is not None:
            return "lacks a plugin"
        if replica.availability.suspension is not None:
            return "is suspended"
        return "cannot reach the leader" if replica.roster.leader is None else "is not up to date"

    async def _search(self) -> str:
        """Probe the connected members, and return the first that can serve, or "" if none answers in time."""
        found: list[str] = []

        async def test(member: str) -> None:
            with suppress(*CONNECTION_ERRORS):
                async with self._calls_to(member) as calls:
                    if await self._passes(calls):
                        found.append(member)
                        tests.cancel_scope.cancel()

        with trio.move_on_after(SEARCH_FOR * self._election_s):
            async with trio.open_nursery() as tests:
                for member in list(filter(self._replica.roster.is_connected, self.others()))[:SEARCH_AT_ONCE]:
                    tests.start_soon(test, member)
        return found[0] if found else ""

    async def _check(self, member: str, user: RouteUser) -> bool:
        """Return whether the relay target ``member`` can still serve.

        If so, also ask the relay target to close the sessions of local processes that have exited.
        """
        has_passed = has_closed = False
        with suppress(*CONNECTION_ERRORS), trio.move_on_after(READ_WITHIN * self._election_s) as timeout:
            async with self._calls_to(member) as calls:
                has_passed = await self._passes(calls)
                timeout.deadline += READ_WITHIN * self._election_s
                has_closed = has_passed and (
                    self._has_ended is None or await calls.close_dead_sessions(self._has_ended)
                )
        if has_passed:
            user.route_checked(has_closed_dead_sessions=has_closed)
        return has_passed

    async def _passes(self, calls: MemberCalls) -> bool:
        welcome = await calls.greet()
        if not self._is_fellow_member(welcome):
            return False
        await calls.probe()
        self.leader = welcome.leader or self.leader
        return True

    def _is_fellow_member(self, welcome: Welcome) -> bool:
        """Return whether the sender of ``welcome`` belongs to this cluster and counts this node as a member.

        A node that was removed from the cluster must not go on serving clients. This check is needed because the node
        itself may not have learned of its removal.
        """
        is_listed = any(member.peer_id == self._replica.roster.peer_id for member in welcome.members)
        return is_listed and welcome.cluster_id == self._replica.roster.cluster_id

    @asynccontextmanager
    async def _calls_to(self, member: str) -> AsyncIterator[MemberCalls]:
        stream = await self._connect(member)
        try:
            yield MemberCalls(stream)
        finally:
            self._tasks.start_soon(stream.aclose)  # Closing takes seconds if the member has become unreachable.
