"""Forwards the requests of this host's clients to another member while the local member cannot serve them.

``route`` decides when to relay, and ``link`` forwards one client's messages. This module switches clients
between the two members, and decides for each message whether it is relayed, refused or answered locally. See
docs/internals/relaying.md.

To switch a client to the other member or back, this module closes the client's connection. The client reconnects to
this node and resends its unanswered requests, so each connection keeps one route for its whole life. Only requests from
this host are relayed, so a request is never relayed twice.

A single process is also relayed, to the leader, if it calls a plugin's method that this member lacks (SAFETY 118).
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Final, Protocol

import trio

from tauraft import errors
from tauraft.fsm import Message
from tauraft.keys import Rank
from tauraft.limits import MAX_HELD_BYTES
from tauraft.protocol import Ask, Call, Failed, Hello, Open, Response, Submit, ToReplica, Watch, encode
from tauraft.protocol.calls import is_relayed
from tauraft.server.replica import Authority, ServedReplica, refusal, watch_refusal
from tauraft.server.service.connections import ClientConnection, LocalConnection, failure
from tauraft.server.service.relay.calls import answer_relay_call
from tauraft.server.service.relay.link import RelayedLink
from tauraft.server.service.relay.route import RelayRoute
from tauraft.server.service.requests import asked_by
from tauraft.transport.transport import MessageStream, Transport
from tauraft.util.recent_map import RecentMap

# Requests wait this many election timeouts for a relay target before they are refused. If this member was the leader,
# that is long enough for the other members to elect a new one.
HOLD_FOR: Final = 3.0
HELD_OVERHEAD_BYTES: Final = 500  # the approximate memory overhead of one queued message


class RelayHost(Protocol):
    """The part of ``CommandService`` that the relay calls."""

    def disconnect_host_clients(self, why: str) -> None: ...

    def stop_serving_here(self, why: str) -> None:
        """Disconnect all clients and drop all work, because the replica applies no more entries."""

    def serve_here(self, messages: Sequence[tuple[ClientConnection, ToReplica]]) -> None:
        """Hand the messages that were queued for relaying to the local member instead, ahead of any newer messages."""

    def relay_ended(self) -> None: ...


class Relay:
    """Forwards the requests of this host's clients to another member.

    ``authority`` and ``has_ended`` are as for ``CommandService``.
    """

    def __init__(
        self,
        replica: ServedReplica,
        transport: Transport,
        *,
        authority: Authority | None = None,
        has_ended: Callable[[str], bool] | None = None,
    ) -> None:
        self._replica, self._transport, self._authority = replica, transport, authority
        self.route = RelayRoute(replica, self._connect, has_ended)
        self.links: dict[ClientConnection, RelayedLink] = {}
        self.is_engaged = False  # a fast check: while this is False, ``takes`` need not be called
        self._host: RelayHost
        self._hold_until_s: float | None = None
        self._held: list[tuple[ClientConnection, ToReplica]] = []
        self._held_bytes = 0
        self._unopened: dict[ClientConnection, Open] = {}
        self._has_closed_dead_sessions = False
        self._newer_processes: dict[str, None] = RecentMap()  # by presence id; they have code that this member lacks

    @property
    def may_serve(self) -> bool:
        """Whether the requests of this host's clients are being relayed to another member, or may soon be."""
        return bool(self.route.through) or self.is_holding

    @property
    def is_holding(self) -> bool:
        """Whether the requests of this host's clients are being queued until a relay target is found."""
        return self._hold_until_s is not None

    async def run(self, host: RelayHost) -> None:
        self._host = host
        async with trio.open_nursery() as tasks:
            tasks.start_soon(self.route.run, self)
            await self._replica.availability.stopped.wait()
            host.stop_serving_here(str(self._replica.availability.missing_plugin))
            self.begin_holding()

    def greets(self, end: ClientConnection, start: Callable[[Callable[[], Awaitable[object]]], object]) -> None:
        """Decide whether a new connection is served locally or relayed.

        ``start`` is a function that starts a background task.
        """
        through = self.route.through or (self._newer_leader() if end.presence in self._newer_processes else "")
        if through and self._is_own(end):
            link = self.links[end] = RelayedLink(end, self._replica, partial(self._connect, through))
            self.is_engaged = True
            start(link.run)

    def _is_own(self, end: ClientConnection) -> bool:
        # Relay only clients that already have this node's identity. The other member sees every relayed client as this
        # node, so any other client would gain its rights.
        return end.is_of_host and end.rank is Rank.MEMBER and end.peer_id == self._replica.roster.peer_id

    def move_to_newer_leader(self, end: ClientConnection) -> None:
        """Reconnect a process on this host to the leader, if that has newer code. Call this when its call lacks code."""
        # This node's hooks cannot authorize a message that it cannot decode.
        may_move = self._authority is None and not end.is_closed and end not in self.links and not end.calls
        if may_move and end.presence and self._is_own(end) and self._newer_leader():
            self._newer_processes[end.presence] = None
            end.turn_away("the leader has plugin code that this member lacks; reconnect now")

    def _newer_leader(self) -> str:
        replica, leader = self._replica, self._replica.roster.raft.leader
        return (
            leader.peer_id
            if leader is not None and replica.maintenance.releases.is_newer(leader, replica.roster.me)
            else ""
        )

    def takes(self, end: ClientConnection, message: ToReplica) -> bool:
        """Relay, queue or refuse a message from a client on this host.

        Return False if none of these applies, so that the local member must handle the message.
        """
        link = self.links.get(end)
        if link is None and self._hold_until_s is None:
            missing = self._replica.availability.missing_plugin
            if missing is None or (isinstance(message, Hello) and self.route.through):
                return False
            end.turn_away(str(missing))
            return True
        if self._is_served_locally(message):
            return False
        if link is None:
            self._hold(end, message)
        elif isinstance(message, Open) and not self._may_open(end):
            self._unopened[end] = message
        elif (refused := self._refusal(end, message)) is not None:
            end.deliver(refused)
        else:
            link.send(message)
        return True

    def forget(self, end: ClientConnection) -> None:
        """Discard the relaying state of a connection that has closed."""
        self._unopened.pop(end, None)
        link = self.links.pop(end, None)
        if link is not None:
            link.close()
            self.route.suspect()  # the client's process, or the relay target, may have died
            if not self.route.through:
                self._host.relay_ended()

    def dead_sessions_are_closed(self) -> None:
        """Allow new sessions to open, now that the sessions of this host's dead processes have been closed."""
        self._has_closed_dead_sessions = True
        self._open_sessions()

    def answer(self, end: ClientConnection, call: Call, close: Callable[[int], object]) -> Response | Failed:
        """Answer a call in ``RELAY_CALLS``. The caller is another member, which forwards its clients' requests here.

        ``call`` may ask to close sessions. The callback ``close`` is then called with the id of each session.
        """
        return answer_relay_call(end, call, self._replica.machine.sessions.presences, close, self._may_act_for)

    def _may_act_for(self, node: str) -> bool:
        """Return whether a client can take the peer id ``node`` without evading the hooks here or there (SAFETY 97)."""
        return self._authority is None and node in self._replica.machine.system.replicas

    # The callbacks of ``RelayRoute`` (see ``RouteUser``).

    @property
    def has_calls_in_flight(self) -> bool:
        return any(link.calls_in_flight for link in self.links.values())

    def route_changed(self) -> None:
        self._host.disconnect_host_clients("the member that serves this host's clients is changing; reconnect now")
        self._stop_holding()
        if not self.route.through:
            self._host.relay_ended()

    def route_checked(self, *, has_closed_dead_sessions: bool) -> None:
        self._has_closed_dead_sessions |= has_closed_dead_sessions
        self._open_sessions()

    def no_route(self) -> None:
        if self._hold_until_s is not None and trio.current_time() >= self._hold_until_s:
            self._stop_holding()

    def outage_ended(self) -> None:
        self._stop_holding()

    # Messages.

    def _is_served_locally(self, message: ToReplica) -> bool:
        """Return whether a message needs no relaying: it asks about this member, or the local state can answer it."""
        match message:
            case Hello():  # the answer names the client's own node, which ``cron`` and ``whoami`` need to know
                return True
            case Call():
                return not is_relayed(message.method, message.arguments)
            case Ask(consistency="stale"):
                return (
                    self._replica.availability.condition.serves_stale
                    and message.seen_index <= self._replica.machine.applied_index
                )
        return False

    def _refusal(self, end: ClientConnection, message: ToReplica) -> Failed | None:
        """Return a refusal if this node's ``tauraft_authorize`` hooks forbid the message, and otherwise None.

        The check is made here because the relay target may not have these hooks (SAFETY 43).
        """
        authority = self._authority
        if authority is None:
            return None
        error: errors.TauraftError | None
        match message:
            case Submit():
                error, about = (
                    self._refusal_of(authority, end, "submit", message.payload),
                    (0, message.session, message.sequence),
                )
            case Ask():
                error, about = self._refusal_of(authority, end, "query", message.payload), (message.request, 0, 0)
            case Watch():
                error, about = watch_refusal(authority, end.peer_id, end.rank, message), (message.watch, 0, 0)
            case Call():
                error, about = authority(*asked_by(end, message), f"call:{message.method}"), (message.request, 0, 0)
            case _:
                return None
        return None if error is None else failure(*about, error=error)

    def _refusal_of(
        self, authority: Authority, end: ClientConnection, verb: str, payload: bytes
    ) -> errors.TauraftError | None:
        # ``refusal`` allows a message that it cannot decode, because this member would normally reject it later. The
        # relay target, however, may have the message's plugin and run it without authorization. Such a message must
        # therefore be rejected now.
        undecodable: list[errors.InvalidCommand] = []

        def decode(data: bytes) -> Message[Any]:
            try:
                return self._replica.intake.admission.decode(data)
            except errors.InvalidCommand as error:
                undecodable.append(error)
                raise

        return refusal(authority, decode, end.peer_id, end.rank, verb, payload) or next(iter(undecodable), None)

    # New sessions.

    def _may_open(self, end: ClientConnection) -> bool:
        """Return whether a client whose requests are being forwarded to another member may open a session now.

        Every client must wait until the sessions left by this host's exited processes have been closed (SAFETY 44).

        A client in this process must also wait while the local replica is catching up after startup, for two reasons:

        - Programs expect the local replica to be up to date when ``start()`` returns.
        - ``start()`` must report a missing plugin, which the replica discovers only by applying the log.

        The client does not wait for a replica that cannot catch up, such as one that has no leader.
        """
        can_catch_up = self._replica.roster.leader is not None and self._replica.availability.answers_commands
        is_catching_up = self.route.is_starting and can_catch_up
        return self._has_closed_dead_sessions and not (is_catching_up and isinstance(end, LocalConnection))

    def _open_sessions(self) -> None:
        for end in list(filter(self._may_open, self._unopened)):
            self.links[end].send(self._unopened.pop(end))

    # Queueing messages until a relay target is found.

    def hold_if_results_differ(self) -> None:
        """Queue messages if this member's results differ. Call this again when a leader appears, which may serve them."""
        if self._replica.machine.receipts.difference is not None and not self.is_holding:
            self.begin_holding()

    def begin_holding(self) -> None:
        """Queue messages until a relay target is found, because this member can no longer serve them."""
        if self.route.through:
            return
        if self.route.others():
            self.is_engaged = True
            self._hold_until_s = trio.current_time() + HOLD_FOR * self._replica.roster.timing.election_s
            self.route.suspect()
        elif self._replica.availability.missing_plugin is not None:
            self._stop_holding()

    def _hold(self, end: ClientConnection, message: ToReplica) -> None:
        self._held.append((end, message))
        self._held_bytes += len(encode(message)) + HELD_OVERHEAD_BYTES
        if self._held_bytes > MAX_HELD_BYTES:
            self._stop_holding()

    def _stop_holding(self) -> None:
        missing = self._replica.availability.missing_plugin
        held, self._held, self._held_bytes, self._hold_until_s = self._held, [], 0, None
        self.is_engaged = bool(self.route.through or self.links) or missing is not None
        if missing is not None and not self.route.through:
            self._host.disconnect_host_clients(str(missing))
        elif held:
            self._host.serve_here(held)

    # Connections to the other member.

    async def _connect(self, peer_id: str) -> MessageStream:
        replica = self._replica
        return await self._transport.connect(
            replica.roster.namespace, peer_id=peer_id, addresses=replica.roster.addresses_of(peer_id)
        )
