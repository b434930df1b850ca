"""Accepts clients' commands, proposes them to Raft, and sends back the answers (docs/internals/sessions.md).

Each replica has one command service, which runs entirely in the engine's event loop. Connections only append their
messages to the queue ``_incoming``. The service handles all queued messages together, so everything that arrives in one
turn of the loop needs a single ``propose`` and a single ``read_index``.

When the replica applies an entry (``applied``), each answer goes to the connection that sent the command. The service
stores no answers. If an answer is lost, the client asks again, and the service reads the answer from the replicated
state.

The service tracks four kinds of unfinished work:

- Commands that have no answer yet.
- Sessions that are being opened or closed.
- Keepalives.
- Queries that are waiting for a read index from the leader.

Each kind has a limit. At the limit, the client gets ``Overloaded``; a request is never accepted and then dropped.

An unanswered command is kept in ``_pending``, and is proposed again periodically and whenever a leader is elected. A
command may be applied and still have no answer, for example because it waits for a lock. It then moves to ``_tickets``.

When a client on this host disconnects and its process is proven to have exited, its sessions are closed at once (see
``dead_processes``). While this replica cannot serve requests, ``relay`` forwards the messages of this host's clients to
another member.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import trio

from tauraft import errors
from tauraft.fsm.payloads import encode_message
from tauraft.limits import (
    BYTES_A_SLICE,
    MAX_PENDING,
    MAX_PENDING_BYTES,
    MAX_SESSION_TTL_S,
    MAX_SESSIONS,
    MAX_UNANSWERED,
    MAX_UNANSWERED_BYTES,
    MESSAGES_A_SLICE,
    MIN_SESSION_TTL_S,
)
from tauraft.logs import get_logger
from tauraft.machine import Item, Outcome, SessionEvent, StoredState
from tauraft.protocol import (
    MAX_ADDRESSES,
    PROTOCOLS,
    Alive,
    Answer,
    AnswerKind,
    Ask,
    Attach,
    Attached,
    Call,
    Close,
    Closed,
    Credit,
    Gone,
    Hello,
    KeepAlive,
    LeaderIs,
    Link,
    LinkUser,
    MalformedFrame,
    MemberAddress,
    Moved,
    Open,
    Opened,
    RenewNow,
    Submit,
    ToReplica,
    Unwatch,
    Waiting,
    Watch,
    Welcome,
    Withdraw,
    decode_to_replica,
    system as system,
)
from tauraft.protocol.acknowledged import ACKNOWLEDGEMENT, ACKNOWLEDGEMENT_ANSWER
from tauraft.protocol.calls import COMPARE_TYPES, RELAY_CALLS, is_served_while_suspended
from tauraft.protocol.delegation import split_watcher
from tauraft.replica import Authority, LeaderInfo, ServedReplica, Suspension, refusal, watch_refusal
from tauraft.service.connections import ClientConnection, LocalConnection, StreamConnection, failure
from tauraft.service.dead_processes import DeadProcesses
from tauraft.service.fair_limit import FairLimit, too_many
from tauraft.service.keepalives import KeepAlives
from tauraft.service.no_leader_notices import ReasonTeller
from tauraft.service.relay.relay import Relay
from tauraft.service.requests import Administer, Requests, plain
from tauraft.service.type_checks import compare_types, misfit
from tauraft.service.watch_service import WatchService
from tauraft.transport.peer_log import PeerLog
from tauraft.transport.transport import MessageStream, StreamClosed, offer_to

logger = get_logger("tauraft.command_service")

MILLISECOND_NS: Final = 1_000_000
NEVER: Final = 1 << 62
SWEEP_NS: Final = 100 * MILLISECOND_NS  # how often unanswered submissions are checked
SWEPT_AT_ONCE: Final = 500  # checking this many takes about 2 ms
OVERDUE_AFTER_TRIES: Final = 3  # a command is checked for the third time after 0.7 s
RETRY_NS: Final = 2000 * MILLISECOND_NS  # a forwarded command may have been lost
# Up to this much input from one client is handled directly in the task that received it. Larger bursts are left to the
# client's own task.
FRAMES_AT_ONCE: Final = 16
BYTES_AT_ONCE: Final = 64 << 10
ALONE_AFTER: Final = 8  # after this many consecutive sends by one client, stop waiting for other clients to batch with
MAX_SESSIONS_OF_A_LINK: Final = 1024
MAX_OPENING: Final = 4_096
ROOM_PAUSE_S: Final = 0.02

Key = tuple[int, int]


class _Pending:
    """A command or withdrawal whose answer a client is waiting for."""

    __slots__ = ("end", "is_proposed", "item", "kind", "next_try_ns", "tries")

    def __init__(self, end: ClientConnection, item: Item, is_withdrawal: bool, now: int) -> None:
        self.end = end
        self.item = item
        self.kind = Withdraw if is_withdrawal else Submit
        self.is_proposed = False
        self.tries = 0
        self.next_try_ns = now + SWEEP_NS


class _Changing:
    """A request to open or close a session, which is proposed repeatedly until it has been applied.

    ``next_try_ns`` is ``NEVER`` until the first proposal.
    """

    __slots__ = ("end", "item", "next_try_ns")

    def __init__(self, end: ClientConnection | None, item: Item, next_try_ns: int) -> None:
        self.end = end
        self.item = item
        self.next_try_ns = next_try_ns


class CommandService:
    """Serves the clients of one replica. It works only while ``run`` is running.

    Args:
        replica: The replica that commands are proposed to.
        clock: Returns monotonic nanoseconds.
        call: Performs administrative calls (``Administration.call``).
        at_end_of_turn: Schedules a function for the end of the engine's current turn. Messages from in-process clients
            can then be handled without another pass of the event loop.
        authority: Called with (peer id, rank, action) for each request. It returns an error if the action is not
            allowed.
        has_ended: Returns whether a local process has exited, given the name of the file lock that the process holds
            while it lives (``storage.presence``). None if there is no data directory.
        before: The dissolved clusters that this node used to belong to, as ``(cluster_id, had_data)`` pairs. Each pair
            is sent to clients as a ``Moved`` message.
        relay: Forwards the requests of local clients to another member while this replica cannot serve them. If None,
            those clients wait.
    """

    def __init__(
        self,
        replica: ServedReplica,
        clock: Callable[[], int],
        *,
        call: Administer,
        at_end_of_turn: Callable[[Callable[[], object]], object] | None = None,
        authority: Authority | None = None,
        has_ended: Callable[[str], bool] | None = None,
        before: Sequence[tuple[bytes, bool]] = (),
        relay: Relay | None = None,
    ) -> None:
        self.relay = relay
        self._relayed = {} if relay is None else relay.links
        self._at_end_of_turn = at_end_of_turn
        self._before = [Moved(*one) for one in before]
        self._authority = authority
        self._replica, self.peer_id, self._administer = replica, replica.peer_id, call
        self._clock = clock
        self._commands = FairLimit(MAX_PENDING, MAX_PENDING_BYTES)
        self._opening = FairLimit(MAX_OPENING)
        self._incoming: deque[tuple[ClientConnection, ToReplica]] = deque()
        # Connections in order of arrival, each with an increasing number. The order keeps seeded runs reproducible.
        self._ends: dict[ClientConnection, int] = {}
        self._last_end = 0
        self._by_session: dict[int, ClientConnection] = {}  # the newest connection of each session
        self._last_ended: dict[
            ClientConnection, int
        ] = {}  # for each connection, the last session that ended while attached to it
        self._pending: dict[Key, _Pending] = {}
        self._tickets: dict[Key, _Pending] = {}
        self._keys_of: dict[int, dict[Key, None]] = {}  # by session: its keys in ``_pending`` and ``_tickets``
        self._opens: dict[bytes, _Changing] = {}
        self._nonces_of: dict[ClientConnection, dict[bytes, None]] = {}  # by connection: its keys in ``_opens``
        self._closes: dict[int, _Changing] = {}
        self._to_propose: list[Item] = []
        self._keepalives = KeepAlives(
            clock,
            self._by_session,
            propose=self._propose_now,
            reschedule=lambda: self._timer.set(),
            on_unanswered=self._suspect_trouble,
        )
        self._sweep_at = NEVER
        self._unavailable_reason = ReasonTeller(replica, clock, self._ends, self._relayed)
        self._wake = trio.Event()
        self._is_in_turn = False
        self._speaker: ClientConnection | None = None  # the client that sent the latest message
        self._in_a_row = 0
        self._timer = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._watches = WatchService(replica)
        self._requests = Requests(replica, call, authority, self._sweep_soon)
        self._dead_processes = DeadProcesses(
            replica,
            has_ended,
            is_linked=self._by_session.__contains__,
            close=lambda one: self._propose_close(None, one),
        )
        self._watching_sessions = trio.CancelScope()
        self._failure: Exception | None = None
        self._peer_log = PeerLog(logger)
        self._handlers: dict[type[Any], Callable[[Any, Any], None]] = {
            Hello: self._hello,
            Open: self._open,
            Attach: self._attach,
            Submit: self._submit,
            Withdraw: self._withdraw,
            KeepAlive: self._keep_alive,
            Close: self._close,
            Ask: self._requests.ask,
            Call: self._call,
            Watch: self._watch,
            Credit: self._watches.credit,
            Unwatch: self._watches.unwatch,
        }

    # ---- links ----

    def connect_local(self, user: LinkUser, peer_id: str = "", presence: str = "") -> Link:
        """Connect a client in this process, and return the link on which it sends.

        ``user`` is the object that receives the replies. Its methods are called only in the engine's loop, and messages
        are passed without being serialized.
        """
        end = LocalConnection(self, user, peer_id or self._replica.peer_id, presence)
        self._ends[end] = self._last_end = self._last_end + 1
        return end.link

    async def serve_stream(self, stream: MessageStream, *, presence: str = "") -> None:
        """Serve one client until its stream ends. The caller closes the stream.

        For a client on this host, ``presence`` is the presence id of its process (``storage.presence``). With it, the
        client's sessions can be closed as soon as the process exits.
        """
        end = StreamConnection(stream, stream.peer_id, presence, self._start, self._peer_log)
        self._ends[end] = self._last_end = self._last_end + 1
        offer_to(stream, partial(self._take_at_once, end))
        try:
            with end.scope:
                while True:
                    count = size = 0
                    await self._wait_for_capacity(end)
                    frames = await stream.receive()
                    end.slice_begins()
                    for frame in frames:
                        self._incoming.append((end, decode_to_replica(frame)))
                        count, size = count + 1, size + len(frame)
                        if count >= MESSAGES_A_SLICE or size >= BYTES_A_SLICE:
                            count = size = 0
                            self._wake.set()
                            # Let the service handle these messages, and read from other clients.
                            await trio.lowlevel.checkpoint()
                            await self._wait_for_capacity(end)
                            end.slice_begins()
                    self._heard(end)
        except StreamClosed:
            pass
        except MalformedFrame as error:
            self._peer_log.warning("client %s sent a malformed frame: %s", stream.peer_id, error)
        finally:
            self._dead_processes.lost_link(self.forget(end), presence)

    def _take_at_once(self, end: StreamConnection, frames: list[bytes]) -> bool:
        """Accept a few frames directly in the task that received them.

        Return False to leave them to ``serve_stream``, which handles large bursts, backpressure and malformed frames.
        """
        if len(frames) > FRAMES_AT_ONCE or sum(map(len, frames)) > BYTES_AT_ONCE or self._has_too_much(end):
            return False
        try:
            messages = [decode_to_replica(frame) for frame in frames]
        except MalformedFrame:
            return False
        end.slice_begins()
        for message in messages:
            self._incoming.append((end, message))
        self._heard(end)
        return True

    def was_dissolved(self, *, had_data: bool) -> None:
        """Notify all clients that the cluster was dissolved, so that they learn at once that their locks are lost."""
        for end in list(self._ends):
            end.deliver(Moved(self._replica.cluster_id, had_data))

    async def _wait_for_capacity(self, end: ClientConnection) -> None:
        """Apply backpressure while a client has more unanswered commands than tauraft's own client ever sends.

        Whatever the client sends in the meantime fills its connection's buffers, not this node's memory.
        """
        while self._has_too_much(end):
            if self._replica.leader is None:
                return  # stale reads can still be answered; commands beyond the quota are refused
            await trio.sleep(ROOM_PAUSE_S)

    def _has_too_much(self, end: ClientConnection) -> bool:
        commands = self._commands
        return commands.of(end) > MAX_UNANSWERED or commands.bytes_of(end) > MAX_UNANSWERED_BYTES

    def _start(self, task: Callable[[], Awaitable[object]]) -> None:
        if self._nursery is not None:  # otherwise the service and its connections are closing
            self._nursery.start_soon(task)

    def _heard(self, end: ClientConnection) -> None:
        """Process the messages that a client just sent: at once if no other client is active, otherwise batched."""
        if end is not self._speaker:
            self._speaker, self._in_a_row = end, 0
        self._in_a_row += 1
        if self._in_a_row > ALONE_AFTER and self._nursery is not None:
            self._turn_now()  # no other client is likely to send a command that could share the log entry
        else:
            self._turn_soon()

    def receive(self, end: LocalConnection, message: ToReplica) -> None:
        self._incoming.append((end, message))
        self._turn_soon()

    def _turn_soon(self) -> None:
        if self._at_end_of_turn is not None and self._nursery is not None:
            self._at_end_of_turn(self._turn_now)
        else:
            self._wake.set()

    def forget(self, end: ClientConnection) -> list[int]:
        """Drop the requests of a closed connection, and return the sessions that are left without a connection.

        The client sends the requests again when it reconnects.
        """
        end.is_closed = True
        self._ends.pop(end, None)
        self._last_ended.pop(end, None)
        self._watches.forget(end)
        self._requests.forget(end)
        if self.relay is not None:
            self.relay.forget(end)
        alone = [session for session in end.sessions if self._by_session.get(session) is end]
        for session in alone:
            del self._by_session[session]
        for session in end.sessions:
            for key in list(self._keys_of.get(session, ())):
                if (self._pending.get(key) or self._tickets[key]).end is end:
                    self._drop(key)
        for nonce in list(self._nonces_of.get(end, ())):
            self._stop_opening(nonce)
        return alone

    # ---- calls of the relay (RelayHost) ----

    def disconnect_host_clients(self, why: str) -> None:
        for end in [end for end in self._ends if end.is_of_host and not end.is_closed]:
            end.turn_away(why)

    def stop_serving_here(self, why: str) -> None:
        self._watching_sessions.cancel()
        self._closes.clear()
        for end in [end for end in self._ends if not end.is_closed]:
            end.turn_away(why)

    def serve_here(self, messages: Sequence[tuple[ClientConnection, ToReplica]]) -> None:
        self._incoming.extendleft(reversed(messages))
        self._wake.set()

    def relay_ended(self) -> None:
        self._dead_processes.suspect_all()

    def _suspect_trouble(self) -> None:
        if self.relay is not None and not self.relay.route.through:
            self.relay.route.suspect()

    # ---- the loop ----

    async def run(self) -> None:
        """Serve clients until cancelled.

        All messages that arrive in one turn of the event loop are handled together.
        """
        self._replica.add_listener(self)
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                nursery.start_soon(self._keep_time)
                nursery.start_soon(self._watches.run)
                nursery.start_soon(self._watch_sessions)
                if self.relay is not None:
                    self._dead_processes.when_over(self.relay.dead_sessions_are_closed)
                    nursery.start_soon(self.relay.run, self)
                while True:
                    await self._wake.wait()
                    self._wake = trio.Event()
                    if self._failure is not None:
                        raise self._failure
                    self._turn()
        finally:
            self._nursery = None
            self._replica.remove_listener(self)
            for end in list(self._ends):
                self.forget(end)
                end.fail("the replica is closing")

    async def _watch_sessions(self) -> None:
        """Close the sessions of dead processes.

        This proposes a command and retries until the command has been applied. It is therefore cancelled if this
        replica stops applying entries, since it could never finish.
        """
        with self._watching_sessions:
            await self._dead_processes.run()

    def _turn_now(self) -> None:
        """Process the queued messages in the calling task. An exception is passed to ``run``, which raises it."""
        try:
            if self._failure is None:
                self._turn()
        except Exception as error:
            self._failure = error
            self._wake.set()

    def _turn(self) -> None:
        if self._is_in_turn:
            return  # a reentrant call from a handler; the outer call keeps the messages in order
        self._is_in_turn = True
        try:
            incoming, relay = self._incoming, self.relay
            for _ in range(len(incoming)):
                end, message = incoming.popleft()
                if end.is_closed or (end.is_of_host and relay and relay.is_engaged and relay.takes(end, message)):
                    continue
                suspension = None if end.is_of_host else self._replica.suspension
                if suspension is not None and not _is_served(message, suspension):
                    end.turn_away(suspension.reason)
                else:
                    self._handlers[type(message)](end, message)
        finally:
            self._is_in_turn = False
        if self._incoming:
            self._wake.set()
        self._flush()

    def _flush(self) -> None:
        if self._to_propose:
            items, self._to_propose = self._to_propose, []
            self._propose(items)
        self._requests.confirm()
        self._watches.confirm()
        if self._watches.is_confirming or (self._requests.asked and self._sweep_at == NEVER):
            self._sweep_soon()

    def _propose_now(self, items: list[Item]) -> None:
        self._to_propose += items
        self._flush()

    def _propose(self, items: list[Item]) -> None:
        try:
            self._replica.propose(items)
        except errors.Overloaded:
            by_session: dict[int, list[Item]] = {}
            for item in items:
                by_session.setdefault(item.session, []).append(item)
            if len(by_session) > 1:
                for some in by_session.values():  # other sessions may still be within their quota
                    self._propose(some)
                return
            for item in items:
                pending = self._pending.get((item.session, item.sequence))
                if pending is not None:
                    pending.is_proposed = False
            self._sweep_soon()
        except (errors.NoLeader, errors.Suspended):
            self._sweep_soon()  # the commands stay pending, and are proposed again later
        except errors.Refused as error:
            if len(items) > 1:
                for item in items:  # propose them one by one, to find the refused command
                    self._propose([item])
                return
            key = (items[0].session, items[0].sequence)
            pending = self._drop(key)
            if pending is not None:
                told: errors.TauraftError = error
                if pending.tries:
                    told = errors.Unavailable(
                        f"a retry of the command was refused: {error}; the first attempt may still take effect",
                        outcome="unknown",
                    )
                pending.end.deliver(failure(0, *key, error=told))
            # If the refused command opens a session, tell its client. The cause may be an older member that cannot read
            # the command yet, so the request is retried later.
            for opening in self._opens.values():
                if opening.item is items[0] and opening.end is not None:
                    self._refuse_session(opening.end, error)

    async def _keep_time(self) -> None:
        keepalives = self._keepalives
        while True:
            due = min(self._sweep_at, keepalives.send_at_ns, keepalives.ask_at_ns, self._unavailable_reason.due_ns)
            with trio.move_on_after(max(0.0, (due - self._clock()) / 1e9)):
                await self._timer.wait()
            if self._timer.is_set():
                self._timer = trio.Event()
            now = self._clock()
            if now >= keepalives.send_at_ns:
                keepalives.send()
            if now >= keepalives.ask_at_ns:
                keepalives.ask_clients(now)
                self._watches.bookmark()
            if now >= self._unavailable_reason.due_ns:
                self._unavailable_reason.look()
            if now >= self._sweep_at:
                self._sweep(now)

    def _sweep_soon(self) -> None:
        if self._sweep_at == NEVER:
            self._sweep_at = self._clock() + SWEEP_NS
            self._timer.set()

    def _sweep(self, now: int) -> None:
        """Recheck the unanswered commands that are due.

        Each may have been answered by now, may have begun to wait (for a lock, say), or may have been lost on its way
        to the leader and need proposing again.
        """
        items = []
        is_overdue = self._requests.sweep()
        due = [(key, pending) for key, pending in self._pending.items() if pending.next_try_ns <= now]
        for key, pending in due[:SWEPT_AT_ONCE]:
            # Answering one command can close its connection, which drops that connection's other commands.
            if self._pending.get(key) is not pending or not self._look(key, pending):
                continue
            pending.tries += 1
            is_overdue |= pending.tries >= OVERDUE_AFTER_TRIES
            pending.next_try_ns = now + min(RETRY_NS, SWEEP_NS << min(pending.tries, 8))
            if not pending.is_proposed or pending.tries % 4 == 0:
                pending.is_proposed = True
                items.append(pending.item)
        for changing in [*self._opens.values(), *self._closes.values()]:
            if changing.next_try_ns <= now:
                changing.next_try_ns = now + RETRY_NS
                items.append(changing.item)
                is_overdue = True
        if is_overdue:
            self._suspect_trouble()
        is_reading = self._requests.is_waiting or self._watches.is_confirming
        busy = self._pending or self._opens or self._closes or is_reading
        self._sweep_at = now + (SWEEP_NS if len(due) <= SWEPT_AT_ONCE else SWEEP_NS // 10) if busy else NEVER
        self._to_propose += items
        self._flush()

    # ---- messages of clients ----

    def _hello(self, end: ClientConnection, hello: Hello) -> None:
        if end.is_greeted:
            end.fail("the client sent Hello twice on one connection")
            return
        end.hello, end.is_greeted = hello, True
        if hello.version not in PROTOCOLS:
            end.fail(f"protocol {hello.version} is not supported by this replica, which supports {list(PROTOCOLS)}")
        elif self._nursery is not None:
            if self.relay is not None:
                self.relay.greets(end, self._start)
            self._nursery.start_soon(self._welcome, end)

    async def _welcome(self, end: ClientConnection) -> None:
        members: tuple[MemberAddress, ...] = ()
        if not isinstance(end, LocalConnection):
            try:
                told = await self._administer("members", {})
                members = tuple(
                    MemberAddress(m["peer_id"], tuple(m["addresses"])[:MAX_ADDRESSES]) for m in map(plain, told)
                )
            except errors.TauraftError as error:
                logger.debug("the list of members is not available: %s", error)
        leader = self._replica.leader
        if self.relay is not None and end in self._relayed:
            leader = LeaderInfo(self.relay.route.leader, ())
        for moved in self._before:
            end.deliver(moved)
        end.deliver(
            Welcome(
                end.hello.version,
                self._replica.peer_id,
                self._replica.cluster_id,
                leader.peer_id if leader else "",
                members,
            )
        )
        if leader is not None:
            end.deliver(LeaderIs(leader.peer_id, leader.addresses[:MAX_ADDRESSES]))
        else:
            self._unavailable_reason.tell(end)

    def _tell_members(self) -> None:
        """Send the member list again to clients on other hosts, because a member's address has changed."""
        if self._nursery is not None:
            for end in self._ends:
                if end.sessions and not end.is_of_host:
                    self._nursery.start_soon(self._welcome, end)

    def _open(self, end: ClientConnection, message: Open) -> None:
        asked = self._opens.get(message.nonce)
        if asked is not None and asked.end is not None and self._ends[asked.end] >= self._ends[end]:
            return  # the session is already being opened
        if not MIN_SESSION_TTL_S <= message.ttl_ns / 1e9 <= MAX_SESSION_TTL_S:
            wrong = errors.InvalidArgument(
                f"session_ttl must be from {MIN_SESSION_TTL_S:g} to {MAX_SESSION_TTL_S:g} s, got "
                f"{message.ttl_ns / 1e9:g} s; no session was opened",
                option="session_ttl",
            )
            self._refuse_session(end, wrong)
            return
        if len(end.sessions) >= MAX_SESSIONS_OF_A_LINK or not self._opening.try_acquire(end):
            end.fail("the client has opened too many sessions")
            return
        self._stop_opening(message.nonce)  # the client has abandoned the connection of its earlier request
        hello = end.hello
        command = system.Open(
            message.nonce, message.secret_hash, message.ttl_ns, end.peer_id, hello.host, hello.pid, hello.label or None,
            end.presence, end.rank,
        )  # fmt: skip
        opening = self._opens[message.nonce] = _Changing(end, _system_item(command), NEVER)
        self._nonces_of.setdefault(end, {})[message.nonce] = None
        self._keepalives.session_opens(message.ttl_ns)
        if end.is_of_host:
            self._dead_processes.when_over(lambda: self._propose_open(message.nonce, opening))
        else:
            self._propose_open(message.nonce, opening)

    def _refuse_session(self, end: ClientConnection, error: errors.TauraftError) -> None:
        end.deliver(failure(0, 0, 0, error=error))

    def _stop_opening(self, nonce: bytes) -> ClientConnection | None:
        """Stop tracking the request to open a session, and return the connection that made it."""
        opening = self._opens.pop(nonce, None)
        if opening is None or opening.end is None:
            return None
        self._opening.release(opening.end)
        del self._nonces_of[opening.end][nonce]
        if not self._nonces_of[opening.end]:
            del self._nonces_of[opening.end]
        return opening.end

    def _propose_open(self, nonce: bytes, opening: _Changing) -> None:
        if self._opens.get(nonce) is opening:  # its client is still waiting
            self._propose_change(opening)

    def _attach(self, end: ClientConnection, message: Attach) -> None:
        if message.seen_index <= self._replica.applied_index:
            self._attach_now(end, message)
        elif not self._requests.when_caught_up(end, lambda: self._attach_now(end, message)):
            end.fail("too many of the client's requests are waiting for this replica to catch up")

    def _attach_now(self, end: ClientConnection, message: Attach) -> None:
        is_possible = message.seen_index <= self._replica.applied_index
        if not is_possible or not self._replica.may_attach(message.session, message.secret, end.peer_id):
            end.deliver(Gone(message.session))
            return
        newest = self._by_session.get(message.session)
        if newest is not None and self._ends[newest] > self._ends[end]:
            return  # a delayed message: the client has since moved to a newer connection
        end.sessions.add(message.session)
        self._by_session[message.session] = end
        self._keepalives.session_attached()
        end.deliver(Attached(message.session, self._replica.applied_index))

    def _is_attached(self, end: ClientConnection, session: int) -> bool:
        """Return whether ``end`` is the current connection of ``session``.

        The result is False in three cases:

        - The session has moved to a newer connection. The message can be ignored, because the client resends it there.
        - The session has just ended, which the client may not know yet. This method sends it ``Gone``.
        - The session was never attached to ``end``. This violates the protocol, so this method closes the connection.
        """
        if session not in end.sessions:
            if self._last_ended.get(end) == session:
                end.deliver(Gone(session))
                return False
            end.fail("the client used a session that is not attached to this connection")
        return self._by_session.get(session) is end

    def _submit(self, end: ClientConnection, message: Submit) -> None:
        if not self._is_attached(end, message.session):
            return
        if message.payload == ACKNOWLEDGEMENT and not self._replica.has_grants(
            message.session, message.acked_below, message.kept
        ):
            # This acknowledgement covers no grant, so it needs no log entry. The client's next command repeats it.
            # The client acknowledges every answer, because it cannot tell which are grants. Replicas that run tauraft
            # 0.3.0 or earlier log all acknowledgements.
            index = self._replica.applied_index
            end.deliver(Answer(message.session, message.sequence, index, AnswerKind.VALUE, ACKNOWLEDGEMENT_ANSWER))
            return
        refusal = self._refusal(end, "submit", message.payload)
        if end.differences and refusal is None and self._is_new(message):
            refusal = misfit(self._replica, end, message.payload)
        if refusal is not None:
            end.deliver(failure(0, message.session, message.sequence, error=refusal))
            return
        item = Item(
            message.session,
            message.sequence,
            message.acked_below,
            message.wait_ns,
            message.payload,
            None,
            message.kept,
        )
        self._accept_submission(end, item, is_withdrawal=False)

    def _is_new(self, message: Submit) -> bool:
        """Return whether a command can still be refused, because the cluster has not applied an earlier copy of it."""
        try:
            return self._replica.stored(message.session, message.sequence) is StoredState.UNKNOWN
        except errors.SessionLost:
            return False

    def _refusal(self, end: ClientConnection, verb: str, payload: bytes) -> errors.Refused | None:
        if self._authority is None:
            return None
        return refusal(self._authority, self._replica.decode, end.peer_id, end.rank, verb, payload)

    def _withdraw(self, end: ClientConnection, message: Withdraw) -> None:
        if not self._is_attached(end, message.session):
            return
        item = _system_item(system.Withdraw(message.session, message.sequence, message.acked_below))
        self._accept_submission(end, item, is_withdrawal=True, key=(message.session, message.sequence))

    def _accept_submission(
        self, end: ClientConnection, item: Item, *, is_withdrawal: bool, key: Key | None = None
    ) -> None:
        key = key or (item.session, item.sequence)
        self._drop(key)
        pending = _Pending(end, item, is_withdrawal, self._clock())
        suspension = self._replica.suspension
        if suspension is not None:
            end.deliver(failure(0, *key, error=suspension.error()))
            return
        if not self._commands.try_acquire(end, len(item.payload)):
            end.deliver(failure(0, *key, error=too_many(self._commands.of(end), "commands")))
            return
        self._pending[key] = pending
        self._keys_of.setdefault(key[0], {})[key] = None
        if self._look(key, pending):
            pending.is_proposed = True
            self._to_propose.append(item)
            self._sweep_soon()

    def _look(self, key: Key, pending: _Pending) -> bool:
        """Answer a command from the applied state if possible. Return True if it still has to be proposed."""
        try:
            stored = self._replica.stored(*key)
        except errors.SessionLost:
            self._drop(key)
            pending.end.deliver(Gone(key[0]))
            return False
        if stored is StoredState.UNKNOWN:
            return True
        if isinstance(stored, Outcome):
            if pending.kind is Withdraw and stored.kind is AnswerKind.VALUE:
                return True
            self._drop(key)
            pending.end.deliver(Answer(*key, self._replica.applied_index, stored.kind, stored.data))
            return False
        if stored is StoredState.WAITING and pending.kind is Submit:
            del self._pending[key]
            self._tickets[key] = pending
            pending.end.deliver(Waiting(*key, self._replica.applied_index))
            return False
        if stored is StoredState.POSTPONED and pending.kind is Submit:
            # Do not report that it waits. The client would assume that it has run, and was found to be blocked.
            pending.next_try_ns = self._clock() + RETRY_NS
            self._sweep_soon()
            return False
        if stored is StoredState.ACKNOWLEDGED:
            self._drop(key)  # its client has acknowledged the answer
            return False
        return True

    def _drop(self, key: Key) -> _Pending | None:
        pending = self._pending.pop(key, None) or self._tickets.pop(key, None)
        if pending is not None:
            self._commands.release(pending.end, len(pending.item.payload))
            keys = self._keys_of[key[0]]
            del keys[key]
            if not keys:
                del self._keys_of[key[0]]
        return pending

    def _keep_alive(self, end: ClientConnection, message: KeepAlive) -> None:
        if self._is_attached(end, message.session):
            self._keepalives.add(message)

    def _close(self, end: ClientConnection, message: Close) -> None:
        if self._is_attached(end, message.session):
            self._propose_close(end, message.session)

    def _propose_close(self, end: ClientConnection | None, session: int) -> None:
        closing = self._closes[session] = _Changing(end, _system_item(system.Close(session)), NEVER)
        self._propose_change(closing)

    def _propose_change(self, change: _Changing) -> None:
        change.next_try_ns = self._clock() + RETRY_NS
        self._to_propose.append(change.item)
        self._sweep_soon()
        self._wake.set()

    # ---- watches and other requests of clients ----

    def _watch(self, end: ClientConnection, watch: Watch) -> None:
        authorize = partial(watch_refusal, self._authority, end.peer_id, end.rank, watch)
        if (refusal := authorize()) is not None:
            self._requests.fail(end, watch.watch, refusal)
        else:
            again = None if self._authority is None else authorize
            self._watches.watch(end, replace(watch, table=split_watcher(watch.table)[0]), again)

    def _call(self, end: ClientConnection, call: Call) -> None:
        if call.method in RELAY_CALLS and self.relay is not None:
            end.deliver(self.relay.answer(end, call, self._close_once))
        elif call.method == COMPARE_TYPES:
            reply = compare_types(self._replica, end, call)
            if end in self._relayed:
                # This member still serves stale reads, but the other member encodes the answers to commands.
                self._relayed[end].send(call, opens=False)
            else:
                end.deliver(reply)
        else:
            self._requests.call(end, call, self._start)

    def _close_once(self, session: int) -> None:
        if session not in self._closes:
            self._propose_close(None, session)

    # ---- calls of the replica (ReplicaListener) ----

    def applied(self, index: int, outcomes: Sequence[Outcome], events: Sequence[SessionEvent]) -> None:
        pending_of, tickets = self._pending, self._tickets
        # Hold each answer back until we know whether the next is for the same client, so that they can share a write.
        last: tuple[ClientConnection, Answer] | None = None
        for outcome in outcomes:
            key = (outcome.session, outcome.sequence)
            pending = pending_of.get(key) or tickets.get(key)
            if pending is None:
                continue
            if pending.kind is Withdraw and outcome.kind is AnswerKind.VALUE:
                continue  # the grant was applied first; the pending withdrawal will undo it
            self._drop(key)
            if last is not None:
                last[0].deliver(last[1], is_followed=last[0] is pending.end)
            last = pending.end, Answer(outcome.session, outcome.sequence, index, outcome.kind, outcome.data)
        if last is not None:
            last[0].deliver(last[1])
        for event in events:
            if event.kind == "announced":
                self._tell_members()
            elif event.kind == "replaced":
                self._look_again()
            else:
                self._session_event(index, event)
        self._watches.applied()
        self._requests.applied()
        if tickets or self._watches.is_any_open:
            self._replica.attend()

    def _look_again(self) -> None:
        """Recheck all sessions and unanswered commands after the state was replaced, for example by a snapshot.

        The skipped entries produced no answers or session events, so their results must be read from the new state.
        This is needed even if only one entry was skipped.
        """
        for session in list(self._by_session):
            try:
                self._replica.stored(session, 0)
            except errors.SessionLost:
                self._session_event(self._replica.applied_index, SessionEvent("ended", session))
                self._watch_process_of(session)  # the session may only have been revoked
        self._pending |= self._tickets
        self._tickets = {}
        for pending in self._pending.values():
            pending.next_try_ns = 0
        self._sweep_soon()

    def _session_event(self, index: int, event: SessionEvent) -> None:
        end = self._by_session.get(event.session)
        if event.kind == "renewed":
            if end is not None:
                self._keepalives.is_unanswered = False
                end.deliver(Alive(event.session, event.serial))
        elif event.kind == "rest-ended":
            if end is not None:
                end.deliver(RenewNow())
        elif event.kind == "opened":
            asker = self._stop_opening(event.nonce)
            if asker is not None:
                asker.deliver(Opened(event.nonce, event.session, index))
        elif event.kind == "refused":
            opening = self._opens.get(event.nonce)  # the request is repeated until other sessions have ended
            if opening is not None and opening.end is not None:
                full = errors.Overloaded(
                    f"too many sessions: the cluster allows {MAX_SESSIONS}, and one peer or host may use at most "
                    "half of those that others leave free; this client waits until a session ends"
                )
                self._refuse_session(opening.end, full)
        else:
            # A revoked session's client is told that the session is gone, although its locks are freed only later.
            closing = None
            if event.kind != "revoked":
                closing = self._closes.pop(event.session, None)
                self._dead_processes.session_ended(event.session)
            if end is not None:
                for key in list(self._keys_of.get(event.session, ())):
                    self._drop(key)
                del self._by_session[event.session]
                end.sessions.discard(event.session)
                self._last_ended[end] = event.session
                if event.kind == "revoked":
                    self._watch_process_of(event.session)
            asker = closing.end if closing is not None else None
            if asker is not None:
                asker.deliver(Closed(event.session))
            elif end is not None:
                end.deliver(Gone(event.session))

    def _watch_process_of(self, session: int) -> None:
        """Close a revoked session, which no connection has any more, as soon as its process has exited (SAFETY 71)."""
        # The connection's presence id must not be used. For a relayed client it names a file lock on another host, and
        # that lock would look free here. The replica lists only the sessions of its own host.
        self._dead_processes.lost_link([session], self._replica.presences().get(session, ""))

    def leader_changed(self, leader: LeaderInfo | None) -> None:
        says = LeaderIs(leader.peer_id, leader.addresses[:MAX_ADDRESSES]) if leader is not None else LeaderIs("", ())
        for end in list(self._ends):
            if end not in self._relayed:
                end.deliver(says)
        if leader is None:
            self._suspect_trouble()
        self._unavailable_reason.leader_changed(leader)
        self._timer.set()
        if leader is not None:
            # Commands that were forwarded to the previous leader may have been lost with it.
            for pending in self._pending.values():
                pending.is_proposed = True
                pending.tries += 1
                self._to_propose.append(pending.item)
            changes = (*self._closes.values(), *self._opens.values())
            self._to_propose += [change.item for change in changes if change.next_try_ns != NEVER]
            self._wake.set()


def _is_served(message: ToReplica, suspension: Suspension) -> bool:
    """Return whether a suspended replica still handles this message from a client on another host.

    A replica is *suspended* while it cannot accept commands, for example because its disk is full. For any message that
    is not handled, the client must switch to another replica. ``Hello`` is always handled, because the reply to it
    lists the other replicas.
    """
    match message:
        case Hello():
            return True
        case Ask(consistency="stale"):
            return suspension.serves_stale
        case Call():
            return is_served_while_suspended(message.method)
    return False


def _system_item(command: Any) -> Item:
    return Item(0, 0, 0, 0, encode_message(command))
