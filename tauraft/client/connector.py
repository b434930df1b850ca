"""Keeps a session connected to a replica: in this process, through the host's socket, or at a network address.

A ``Dialer`` creates links, and ``Connector`` keeps the session on one of them. After a failure it redials with
exponential backoff, up to 2 s, and with jitter so that clients do not all return at once.

A client that connects over the network moves to the leader as soon as its replica reports who the leader is. It dials
the leader before it drops the old link, so the session is barely interrupted.

The current replica may be cut off from a majority that the client can still reach. The client therefore also switches
to another replica, if there is one, in two cases:

- The current replica cannot attach the session in time.
- The current replica has had no leader for a while, and the other replica knows a leader.

Everything here runs in the engine's loop. The clock and the random numbers are parameters.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from random import Random
from typing import Final, Protocol

import trio

from tauraft.client.session import Session, State
from tauraft.errors import DataDirectoryError, PluginMissing, TauraftError
from tauraft.logs import get_logger
from tauraft.protocol import (
    Failed,
    Hello,
    LeaderIs,
    Link,
    LinkUser,
    MalformedFrame,
    Moved,
    ToClient,
    ToReplica,
    Welcome,
    decode_to_client,
    encode,
)
from tauraft.transport.transport import (
    MessageStream,
    StreamClosed,
    StreamOverloaded,
    TransportError,
    offer_to,
    protocol_of,
)

logger = get_logger("tauraft.client")

FIRST_BACKOFF_S: Final = 0.05
LONGEST_BACKOFF_S: Final = 2.0
# Larger batches of frames are left to a task, so that they do not block the loop.
FRAMES_AT_ONCE: Final = 16
# The node on this host is redialled more often, because it may be starting and an attempt costs only a millisecond. The
# number of fast attempts is limited, because hundreds of processes may be waiting for the node.
BACKOFF_HERE_S: Final = 0.2
TRIES_HERE: Final = 25
WELCOME_TIMEOUT_S: Final = 5.0
ATTACH_TIMEOUT_S: Final = 5.0
# How long a client stays with a replica that knows no leader. Most elections finish within this time. It is also short
# enough that a client can notice a dead leader, move, and still renew a session with a TTL of 10 s.
LEADERLESS_TIMEOUT_S: Final = 2.0
MOVE_JITTER_S: Final = 0.2


class LinkFailed(Exception):
    """Raised when a connection attempt reaches no replica. ``fatal_error`` is set if retrying cannot help."""

    def __init__(self, why: str, fatal_error: TauraftError | None = None) -> None:
        super().__init__(why)
        self.fatal_error = fatal_error


class Dialer(Protocol):
    """Creates links, which are connections from a client to a replica.

    Only one ``Connector`` uses a dialer, and it makes one call at a time.
    """

    @property
    def has_choice(self) -> bool:
        """Whether dialling again could reach a different replica. If not, the client never tries to switch replicas."""

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        """Return a link, to ``leader`` if possible, whose tasks run in ``nursery``. Raises ``LinkFailed``."""


class LocalDialer:
    """Dials the replica in this process through ``connect``, which is ``CommandService.connect_local``."""

    has_choice = False

    def __init__(self, connect: Callable[[LinkUser], Link]) -> None:
        self._connect = connect

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        return self._connect(user)


class StreamDialer:
    """Dials over message streams.

    ``open_stream(leader)`` must open a stream to ``leader`` if possible, and otherwise to any known replica.
    """

    def __init__(self, open_stream: Callable[[LeaderIs | None], Awaitable[MessageStream]], *, has_choice: bool) -> None:
        self.has_choice = has_choice
        self._open_stream = open_stream

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        try:
            stream = await self._open_stream(leader)
        except (TransportError, OSError) as error:
            raise LinkFailed(str(error)) from error
        except (DataDirectoryError, PluginMissing) as error:
            raise LinkFailed(str(error), error) from error
        link = StreamLink(stream, user)
        nursery.start_soon(link.receive_all)
        return link


class StreamLink:
    """A link over a message stream.

    If the stream cannot accept a message, the link closes, and the session resends everything on the next one.
    """

    is_local = False

    def __init__(self, stream: MessageStream, user: LinkUser) -> None:
        self.peer_id, self.protocol = stream.peer_id, protocol_of(stream)
        self.is_of_host = stream.is_local
        self._stream = stream
        self._user: LinkUser | None = user
        self._scope = trio.CancelScope()

    def send(self, message: ToReplica) -> None:
        self._give(self._stream.send, message)

    def send_later(self, message: ToReplica) -> None:
        self._give(self._stream.send_later, message)

    def _give(self, send: Callable[[bytes], object], message: ToReplica) -> None:
        try:
            send(encode(message))
        except (StreamClosed, StreamOverloaded, ValueError):
            self._scope.cancel()

    def close(self) -> None:
        self._user = None
        self._scope.cancel()

    def _take(self, frames: list[bytes]) -> bool:
        if len(frames) > FRAMES_AT_ONCE:
            return False
        try:
            messages = [decode_to_client(frame) for frame in frames]
        except MalformedFrame:
            return False  # ``receive_all`` closes the link.
        for message in messages:
            if self._user is not None:
                self._user.received(message)
        return True

    async def receive_all(self) -> None:
        reason = "the connection's send queue is full"
        try:
            with self._scope:
                offer_to(self._stream, self._take)
                while self._user is not None:
                    for frame in await self._stream.receive():
                        if self._user is not None:
                            self._user.received(decode_to_client(frame))
        except StreamClosed:
            reason = "the connection ended"
        except MalformedFrame as error:
            reason = f"malformed frame: {error}"
        finally:
            user, self._user = self._user, None
            if user is not None:
                user.link_closed(reason)
            with trio.CancelScope(shield=True):
                await self._stream.aclose()


class Seen:
    """What a client has learned from its links: the current replica, the leader and the members' addresses."""

    def __init__(self) -> None:
        self.peer_id = ""
        self.leader: LeaderIs | None = None
        self.members: dict[str, tuple[str, ...]] = {}

    @property
    def own_addresses(self) -> tuple[str, ...]:
        """The addresses of the current replica."""
        return self.members.get(self.peer_id, ())

    def note(self, message: ToClient) -> None:
        if isinstance(message, Welcome):
            self.peer_id = message.peer_id
            self.members = {member.peer_id: member.addresses for member in message.members}
            self.leader = LeaderIs(message.leader, self.members.get(message.leader, ()))
        elif isinstance(message, LeaderIs):
            self.leader = message
            if message.addresses:
                self.members[message.peer_id] = message.addresses


class LinkObserver:
    """Forwards a link's messages to ``user``, and records in ``seen`` what they reveal about the cluster."""

    def __init__(self, user: LinkUser, seen: Seen) -> None:
        self._user, self._seen = user, seen

    def received(self, message: ToClient) -> None:
        self._seen.note(message)
        self._user.received(message)

    def link_closed(self, reason: str) -> None:
        self._seen.leader = None
        self._user.link_closed(reason)


class _Attempt:
    """The state of one link, from dialling until it closes."""

    def __init__(self, connector: Connector) -> None:
        self._connector = connector
        self.link: Link | None = None
        self.welcomed = trio.Event()
        self.is_closed = False
        self.is_current = False
        self.was_settled = False  # True if the session was attached when the client left this link.
        self.changed = trio.Event()  # This is set when the link closes or the leader changes.
        self.move_to: LeaderIs | None = None
        self.is_leaderless = False

    def received(self, message: ToClient) -> None:
        if isinstance(message, Welcome):
            self.is_leaderless = not message.leader
            self.welcomed.set()
        elif isinstance(message, LeaderIs):
            self._leader_is(message)
        # A failure can arrive before any request, because a node that does not serve yet reports the reason.
        if self.is_current or isinstance(message, Welcome | Moved | LeaderIs | Failed):
            self._connector.session.received(message)

    def _leader_is(self, leader: LeaderIs) -> None:
        if self.is_leaderless != (not leader.peer_id):
            self.is_leaderless = not leader.peer_id
            self.changed.set()
        link = self.link
        if link is not None and not link.is_local and self._connector.dialer.has_choice:
            self.move_to = leader if leader.peer_id and leader.peer_id != link.peer_id else None
            if self.move_to is not None:
                self.changed.set()

    def link_closed(self, reason: str) -> None:
        logger.debug("link closed: %s", reason)
        self.is_closed = True
        self.welcomed.set()
        self.changed.set()


class Connector:
    """Keeps ``session`` attached to a replica and runs the session's timers, for as long as ``run`` runs.

    If the replica reports ``PluginMissing`` while the client is starting, the start normally fails at once. With
    ``waits_for_plugins``, the connector keeps retrying instead. `tauraft up` needs this, because a failed start would
    also close its node, whose vote the cluster may need.

    While the client is starting, ``start_error()`` is called after each dial. If it returns an error, the start fails
    with that error.
    """

    def __init__(
        self,
        dialer: Dialer,
        *,
        make_session: Callable[[Callable[[], None]], Session],
        clock: Callable[[], int],
        random: Random,
        hello: Hello,
        waits_for_plugins: bool = False,
        start_error: Callable[[], BaseException | None] = lambda: None,
    ) -> None:
        self._start_error = start_error
        self.dialer = dialer
        self._waits_for_plugins = waits_for_plugins
        self._sleep = trio.CancelScope()  # ``_keep_time`` sleeps in this scope until the session's next deadline.
        self.session = make_session(self._reschedule)
        self._clock = clock
        self._random = random
        self._hello = hello
        self.last_failure = ""
        self._make_session = make_session
        self._has_lost_one = False
        self._attempt: _Attempt | None = None  # The attempt whose link the session uses.

    def begin_next_session(self) -> None:
        """Replace the lost session with a new one, which gets a new link."""
        self._has_lost_one = True
        lost, self.session = self.session, self._make_session(self._reschedule)
        self.session.follow(lost)
        if self._attempt is not None:
            self._attempt.is_current = False
            self._attempt.link_closed("its session is lost")

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_time)
            nursery.start_soon(self._stay_connected, nursery)

    async def _stay_connected(self, nursery: trio.Nursery) -> None:
        failures = 0
        attempt: _Attempt | None = None
        while True:
            if attempt is None:
                attempt = await self._connect(self.session.leader if failures == 0 else None, nursery)
            if attempt is not None:
                self._use(attempt)
                used, attempt = attempt, await self._until_next(attempt, nursery)
                if used.was_settled or attempt is not None:
                    failures = 0
                    continue
            failures += 1
            is_starting = not self.dialer.has_choice and failures < TRIES_HERE
            longest = min(
                BACKOFF_HERE_S if is_starting else LONGEST_BACKOFF_S, FIRST_BACKOFF_S * 2 ** min(failures, 10)
            )
            await trio.sleep(longest * (0.5 + self._random.random() / 2))

    async def _connect(self, leader: LeaderIs | None, nursery: trio.Nursery) -> _Attempt | None:
        attempt = _Attempt(self)
        if leader is not None and not leader.peer_id:
            leader = None
        try:
            with trio.fail_after(WELCOME_TIMEOUT_S):
                attempt.link = await self.dialer.dial(attempt, leader, nursery)
                if self._is_new() and isinstance(refusal := self._start_error(), TauraftError):
                    raise LinkFailed(str(refusal), refusal)
                attempt.link.send(replace(self._hello, version=attempt.link.protocol))
                await attempt.welcomed.wait()
        except (LinkFailed, trio.TooSlowError) as error:
            self.last_failure = str(error) or "the replica did not answer in time"
            if attempt.link is not None:
                attempt.link.close()
            fatal_error = error.fatal_error if isinstance(error, LinkFailed) else None
            is_waited_for = self._waits_for_plugins and isinstance(fatal_error, PluginMissing)
            if fatal_error is not None and not is_waited_for and self._is_new():
                # A starting client gets the error at once. A client that has been served before keeps trying, because
                # another process may take over the node.
                raise fatal_error from None
            return None
        return None if attempt.is_closed else attempt

    def _is_new(self) -> bool:
        return self.session.state is State.OPENING and not self._has_lost_one

    def _use(self, attempt: _Attempt) -> None:
        assert attempt.link is not None
        attempt.is_current = True
        self._attempt = attempt
        self.session.link_up(attempt.link)

    def _leave(self, attempt: _Attempt) -> None:
        attempt.is_current = False
        attempt.was_settled = self._is_settled()
        self.session.link_down()
        if attempt.link is not None:
            attempt.link.close()

    async def _until_next(self, attempt: _Attempt, nursery: trio.Nursery) -> _Attempt | None:
        """Wait until a link to a better replica is ready, and return it.

        Return None if the current link closes first.
        """
        while True:
            timeout_s = float("inf")
            if self.dialer.has_choice and not self._is_settled():
                timeout_s = ATTACH_TIMEOUT_S
            elif self.dialer.has_choice and attempt.is_leaderless:
                timeout_s = LEADERLESS_TIMEOUT_S * (0.75 + self._random.random() / 2)
            with trio.move_on_after(timeout_s) as waited:
                await attempt.changed.wait()
            if attempt.is_closed or (waited.cancelled_caught and not self._is_settled()):
                self._leave(attempt)
                return None
            if not attempt.changed.is_set():
                if attempt.is_leaderless and (better := await self._with_leader(nursery)) is not None:
                    self._leave(attempt)
                    return better
                continue
            attempt.changed = trio.Event()
            await trio.sleep(self._random.random() * MOVE_JITTER_S)
            if attempt.move_to is not None and not attempt.is_closed:
                better = await self._connect(attempt.move_to, nursery)
                if better is not None:
                    while self.session.needs_its_link and not attempt.is_closed:
                        await trio.sleep(MOVE_JITTER_S)
                    self._leave(attempt)
                    return better
            if attempt.is_closed:
                attempt.changed.set()

    async def _with_leader(self, nursery: trio.Nursery) -> _Attempt | None:
        """Connect to another replica. Return the connection if that replica knows a leader, and None otherwise."""
        other = await self._connect(None, nursery)
        if other is not None and other.is_leaderless:
            assert other.link is not None
            other.link.close()
            return None
        return other

    def _is_settled(self) -> bool:
        return self.session.is_attached or self.session.state in (State.LOST, State.CLOSED)

    async def _keep_time(self) -> None:
        while True:
            with trio.CancelScope() as self._sleep:
                self._reschedule()
                await trio.sleep_forever()
            self.session.on_time()

    def _reschedule(self) -> None:
        """Make the sleeping timer task, ``_keep_time``, wake up at the session's next deadline."""
        left_s = (self.session.next_deadline() - self._clock()) / 1e9
        self._sleep.deadline = trio.current_time() + max(0.0, left_s)
