"""Keeps a session connected to a replica: in this process, through the host's socket, or at a network address.

A ``Dialer`` creates links, and ``Connector`` keeps the session on one of them. After a failure it redials with
exponential backoff, up to 2 s, and with jitter so that clients do not all return at once.

A client that connects over the network also keeps a spare link to another replica (``spare.py``). The session moves to
that link in these cases:

- The current link closes, or its replica cannot attach the session in time.
- The spare link leads to the leader.
- The spare link's replica knows a leader and the current one does not, or it reports a new leader and the current one
  does not. The current replica may hang, or be cut off from a majority that the client can still reach.

A node's local client behaves in the same way while that node does not answer, because ``detour`` switches its dialer.

Everything here runs in the engine's loop. The clock and the random numbers are parameters.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from math import inf
from random import Random
from typing import Final, Protocol

import trio

from tauraft.client.links.attempt import Attempt
from tauraft.client.links.detour import Detour, DetourConfig
from tauraft.client.links.spare import Spare
from tauraft.client.session import Session, State
from tauraft.errors import DataDirectoryError, PluginMissing, TauraftError
from tauraft.protocol import (
    Hello,
    LeaderIs,
    Link,
    LinkUser,
    MalformedFrame,
    ToClient,
    ToReplica,
    Welcome,
    decode_to_client,
    encode,
)
from tauraft.transport.sockets import NobodyListens
from tauraft.transport.transport import (
    LimitReached,
    MessageStream,
    StillConnecting,
    StreamClosed,
    StreamOverloaded,
    TransportError,
    offer_to,
    protocol_of,
)

FIRST_BACKOFF_S: Final = 0.05
LONGEST_BACKOFF_S: Final = 2.0
# Larger batches of frames are left to a task, so that they do not block the loop.
FRAMES_AT_ONCE: Final = 16
# The node on this host is redialled more often, because it may be starting and an attempt costs only a millisecond. The
# number of fast attempts is limited, because hundreds of processes may be waiting for the node. A client that has
# never been served also redials this often while all its addresses refuse connections.
BACKOFF_HERE_S: Final = 0.2
TRIES_HERE: Final = 25
WELCOME_TIMEOUT_S: Final = 5.0
ATTACH_TIMEOUT_S: Final = 5.0
# How long the current replica has to report what the spare link's replica has reported, before the session moves.
CONFIRM_S: Final = 0.2


class LinkFailed(Exception):
    """Raised when a connection attempt reaches no replica. ``fatal_error`` is set if retrying cannot help."""

    def __init__(self, why: str, fatal_error: TauraftError | None = None) -> None:
        super().__init__(why)
        self.fatal_error = fatal_error


class Dialer(Protocol):
    """Creates links, which are connections from a client to a replica.

    Only one ``Connector`` uses a dialer.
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
        self.peer_pid: int = getattr(stream, "peer_pid", 0)  # only a Unix socket knows it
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
        except StreamClosed, StreamOverloaded, ValueError:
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


class Connector:
    """Keeps ``session`` attached to a replica and runs the session's timers, for as long as ``run`` runs.

    If the replica reports ``PluginMissing`` while the client is starting, the start normally fails at once. With
    ``waits_for_plugins``, the connector keeps retrying instead. `tauraft up` needs this, because a failed start would
    also close its node, whose vote the cluster may need.

    While the client is starting, ``start_error()`` is called after each dial. If it returns an error, the start fails
    with that error.

    With ``detour``, the session moves to other members while the node that ``dialer`` reaches does not answer.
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
        detour: DetourConfig | None = None,
    ) -> None:
        self._detour = None if detour is None else Detour(self, detour, clock, random)
        self._start_error = start_error
        self.dialer = dialer
        self._waits_for_plugins = waits_for_plugins
        self._sleep = trio.CancelScope()  # ``_keep_time`` sleeps in this scope until the session's next deadline.
        self.session = make_session(self._reschedule)
        self._clock = clock
        self._random = random
        self._hello = hello
        self._nobody_listens = False  # whether every address refused the last attempt to connect
        self.last_failure = ""  # why the last attempt to connect failed, until one succeeds
        self._make_session = make_session
        self._has_lost_one = False
        self._has_failed_over = False
        self._attempt: Attempt | None = None  # The attempt whose link the session uses, or used last.
        self._dialling = trio.CancelScope()  # Everything that depends on the current dialer runs in this scope.
        self._first_choice: LeaderIs | None = None

    @property
    def attempt(self) -> Attempt | None:
        return self._attempt

    def switch(self, dialer: Dialer, member: LeaderIs | None = None) -> None:
        """Close the current links, and continue with ``dialer``, which tries ``member`` first."""
        self.dialer, self._first_choice = dialer, member
        self._dialling.cancel()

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
            if self._detour is not None:
                nursery.start_soon(self._detour.run)

    async def _stay_connected(self, nursery: trio.Nursery) -> None:
        while True:
            with trio.CancelScope() as self._dialling:
                await self._use_dialer(self._first_choice, nursery)

    async def _use_dialer(self, leader: LeaderIs | None, nursery: trio.Nursery) -> None:
        failures = refusals = 0
        attempt: Attempt | None = None
        while True:
            if attempt is None:
                attempt, leader = await self._connect(leader, nursery), None
            if attempt is not None:
                used, attempt = attempt, await self._use(attempt, nursery)
                if used.was_settled or attempt is not None:
                    # A leader whose own link has closed may hang, and dialling it first would waste two seconds.
                    failures, leader = 0, None if used.leader.peer_id == used.peer_id else self.session.leader
                    continue
            if self._nobody_listens and self._is_new() and refusals < TRIES_HERE:
                refusals += 1
                longest = BACKOFF_HERE_S
            else:
                failures += 1
                is_starting = not self.dialer.has_choice and failures < TRIES_HERE
                longest = min(
                    BACKOFF_HERE_S if is_starting else LONGEST_BACKOFF_S, FIRST_BACKOFF_S * 2 ** min(failures, 10)
                )
            await trio.sleep(longest * (0.5 + self._random.random() / 2))

    async def _connect(self, leader: LeaderIs | None, nursery: trio.Nursery) -> Attempt | None:
        """Return a link for a session that has none, or None if no replica answers."""
        self._nobody_listens = False
        try:
            attempt = await self._dial(Attempt(self._tell_session), leader, nursery)
        except (LinkFailed, trio.TooSlowError) as error:
            if leader is not None and isinstance(error.__cause__, StillConnecting):
                return await self._connect(None, nursery)
            if isinstance(error.__cause__, LimitReached):
                self.session.evidence.turned_away(error.__cause__)
            self.last_failure = str(error) or "the replica did not answer in time"
            self._nobody_listens = isinstance(error.__cause__, NobodyListens)
            fatal_error = error.fatal_error if isinstance(error, LinkFailed) else None
            if fatal_error is not None and self._fails_start(fatal_error):
                # A starting client gets the error at once. A client that has been served before keeps trying, because
                # another process may take over the node.
                raise fatal_error from None
            return None
        if attempt is not None:
            self.last_failure = ""
        return attempt

    def _fails_start(self, error: TauraftError) -> bool:
        return self._is_new() and not (self._waits_for_plugins and isinstance(error, PluginMissing))

    async def _connect_spare(self, member: LeaderIs | None, nursery: trio.Nursery) -> Attempt | None:
        try:
            return await self._dial(Attempt(self._tell_session, is_spare=True), member, nursery)
        except (LinkFailed, trio.TooSlowError) as error:
            if isinstance(error.__cause__, StillConnecting):
                raise error.__cause__ from None
            return None

    async def _dial(self, attempt: Attempt, member: LeaderIs | None, nursery: trio.Nursery) -> Attempt | None:
        try:
            with trio.fail_after(WELCOME_TIMEOUT_S):
                attempt.link = await self.dialer.dial(attempt, member if member and member.peer_id else None, nursery)
                if isinstance(refusal := self._start_error(), TauraftError) and self._fails_start(refusal):
                    raise LinkFailed(str(refusal), refusal)
                attempt.link.send(replace(self._hello, version=attempt.link.protocol))
                await attempt.welcomed.wait()
        except BaseException:
            attempt.close()
            raise
        return None if attempt.is_closed else attempt

    def _tell_session(self, message: ToClient) -> None:
        self.session.received(message)

    def _is_new(self) -> bool:
        return self.session.state is State.OPENING and not self._has_lost_one

    async def _use(self, attempt: Attempt, nursery: trio.Nursery) -> Attempt | None:
        """Run the session on ``attempt`` until it must move, and return the spare link if there is one."""
        assert attempt.link is not None
        left, self._attempt = self._attempt, attempt
        self._has_failed_over |= left is not None and left.has_failed(attempt)
        connect = partial(self._connect_spare, nursery=nursery)
        spare = Spare(
            attempt, left, connect, self._random, is_starting=not self._has_failed_over, slack_s=self._slack_s
        )
        attempt.use()
        self.session.link_up(attempt.link)
        if self.dialer.has_choice:
            nursery.start_soon(spare.keep)
            self.session.on_outdated = spare.hurry
        try:
            await self._until_move(attempt, spare)
        except trio.Cancelled:
            if self._dialling.cancel_called and (unused := self._leave(attempt, spare)) is not None:
                unused.close()
            raise
        return self._leave(attempt, spare)

    def _leave(self, attempt: Attempt, spare: Spare) -> Attempt | None:
        attempt.was_settled = self._is_settled()
        self.session.link_down()
        attempt.close()
        return spare.take()

    async def _until_move(self, attempt: Attempt, spare: Spare) -> None:
        """Wait until the link ``attempt`` closes, fails to attach the session in time, or is worse than the spare."""
        leader: str | None = None
        attach_by_s = inf
        while not attempt.is_closed:
            if attempt.leader.peer_id != leader and self.dialer.has_choice:
                leader, attach_by_s = attempt.leader.peer_id, trio.current_time() + ATTACH_TIMEOUT_S
            spare.changed, was_better = trio.Event(), spare.is_better
            if was_better:
                deadline_s = trio.current_time() + CONFIRM_S * (0.5 + self._random.random() / 2)
            else:
                deadline_s = inf if self._is_settled() else attach_by_s
            with trio.move_on_at(deadline_s):
                await spare.changed.wait()
            if was_better and spare.is_better and not self.session.needs_its_link:
                return
            if trio.current_time() >= attach_by_s and not self._is_settled():
                return

    def _slack_s(self) -> float:
        """Return the seconds until the session has only a quarter of its TTL left, which still suffices for a move."""
        return (self.session.deadline_ns - self.session.ttl_ns // 4 - self._clock()) / 1e9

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
        if self._detour is not None:
            self._detour.reschedule()
