"""Keeps a second link to another member, so that a client can switch members without a handshake.

If a thousand clients had to dial when the leader fails, their sessions would expire before the last handshake was done.
With a spare link, each only sends one message to attach its session. The spare link also reports a new leader while the
old one hangs, seconds before the silent connection is given up.

The spare link goes to the leader if the current link does not, because that is where the client moves next. The current
member normally serves the session meanwhile, so dials are spread over some seconds and back off when they fail. A member
that lags behind knows the leader but renews no session, so a session that is about to expire does not wait for its turn.
Neither does a session with a call whose plugin code the current member may lack.

A busy member spreads the handshakes further, by letting them wait. The client then dials nobody else meanwhile.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from random import Random
from typing import Final

import trio

from tauraft.client.links.attempt import Attempt
from tauraft.protocol import LeaderIs
from tauraft.transport.transport import StillConnecting, dial_can_wait

# How long a client waits for its replica to learn of a leader before it tries another replica. Most elections finish
# within this time. It is also short enough that a client can notice a dead leader, move, and still renew a session with
# a TTL of 10 s.
LEADERLESS_TIMEOUT_S: Final = 2.0
# A client that has just started dials the leader within the first time, and another member within the second. A program
# that ends at once thus never pays for a spare link.
FIRST_MOVE_S: Final = 0.2
FIRST_SPARE_S: Final = 1.5
# Later dials are spread over this time, because all clients have a reason for them at the same moment. The time doubles
# with each dial that did not last.
SPREAD_S: Final = 4.0
LONGEST_SPREAD_S: Final = 32.0
# A member that has reported a new leader gets this long to renew a session that is about to expire.
RENEWAL_GRACE_S: Final = 0.3
# Such a session dials the leader at most this often without waiting for its turn.
URGENT_DIALS: Final = 3


class Spare:
    """The spare link that accompanies the link ``current``. It is maintained while ``keep`` runs.

    ``connect`` dials a member, or any other if that one does not answer. It raises ``StillConnecting`` if the member is
    only slow. ``changed`` is set when either link closes or reports a change. ``left`` is the link that the client used
    before ``current``, if any. ``slack_s`` returns the time until the session is about to expire, unless it is renewed
    meanwhile.
    """

    def __init__(
        self,
        current: Attempt,
        left: Attempt | None,
        connect: Callable[[LeaderIs | None], Awaitable[Attempt | None]],
        random: Random,
        *,
        is_starting: bool,
        slack_s: Callable[[], float],
    ) -> None:
        self.changed = trio.Event()
        self._current, self._connect, self._random = current, connect, random
        self._is_starting, self._slack_s = is_starting, slack_s
        self._attempt: Attempt | None = None
        self._scope = trio.CancelScope()
        self._waiting = trio.CancelScope()
        self._dials = 0
        self._is_hurried = False
        self._leader = current.leader.peer_id
        # The members are tried in the order of these numbers. A connection to the member that was left still exists,
        # unless that member has failed.
        self._turns: dict[str, float] = (
            {} if left is None else {left.peer_id: 1.0 if left.has_failed(current) else -1.0}
        )
        current.on_change = self._on_change

    @property
    def is_better(self) -> bool:
        """Whether the session should move to the spare link although the current link is open."""
        spare, leader = self._attempt, self._current.leader.peer_id
        if spare is None or not spare.leader.peer_id:
            return False
        return leader in ("", spare.peer_id) or (spare.has_new_leader and spare.leader.peer_id != leader)

    def take(self) -> Attempt | None:
        """Stop maintaining the spare link, and return it if there is one."""
        self._scope.cancel()
        spare, self._attempt = self._attempt, None
        return spare

    def hurry(self) -> None:
        """Dial the leader at once, because it may have plugin code that the current member lacks."""
        if self._dials < URGENT_DIALS and self._must_dial_leader():
            self._is_hurried = True
            self._waiting.cancel()

    async def keep(self) -> None:
        with self._scope:
            while True:
                began_s = trio.current_time()
                with trio.CancelScope() as self._waiting, trio.move_on_after(self._delay_s()):
                    await self._until_urgent()
                if trio.current_time() - began_s > LONGEST_SPREAD_S:
                    self._dials = 0
                if not self._waiting.cancel_called:
                    self._dials += 1
                    self._consider(await self._dial(self._next_member()))
                    self._is_hurried = False

    async def _dial(self, member: LeaderIs | None) -> Attempt | None:
        """Dial ``member``. If it is slow, wait for its handshake while the session is served under the same leader."""
        leader = self._leader
        dial_can_wait.set(self._is_served())  # this affects only the task of ``keep``
        try:
            return await self._connect(member)
        except StillConnecting as slow:
            while leader == self._leader and self._is_served():
                with trio.move_on_after(max(0.0, self._slack_s())) as self._waiting:
                    await slow.wait()
                    break
        dial_can_wait.set(self._is_served())
        if self._leader in ("", leader):
            with suppress(StillConnecting):
                return await self._connect(member if self._leader else None)
        return None

    def _is_served(self) -> bool:
        return bool(self._leader) and self._slack_s() >= RENEWAL_GRACE_S

    async def _until_urgent(self) -> None:
        """Wait until the session is about to expire, if the leader is worth another dial. Otherwise wait forever."""
        if self._dials >= URGENT_DIALS or not self._must_dial_leader():
            await trio.sleep_forever()
        while True:
            await trio.sleep(max(RENEWAL_GRACE_S, self._slack_s()))
            if self._slack_s() < RENEWAL_GRACE_S:
                return

    def _on_change(self) -> None:
        spare = self._attempt
        if self._current.leader.peer_id != self._leader:
            self._leader, self._dials, self._is_starting = self._current.leader.peer_id, 0, False
            if spare is not None:
                spare.has_new_leader = False  # The current replica answers, and its report is the newer one.
        if spare is not None and spare.is_closed:
            self._attempt, self._turns[spare.peer_id] = None, self._last_turn()
        self._waiting.cancel()
        self.changed.set()

    def _delay_s(self) -> float:
        """Return how long to wait before dialling, which is forever if the spare link is as good as it can be."""
        spare, share = self._attempt, self._random.random()
        is_useful = spare is not None and bool(spare.leader.peer_id)
        if not self._leader:
            return inf if is_useful else LEADERLESS_TIMEOUT_S * (0.75 + share / 2)
        if not self._must_dial_leader() and (is_useful or not self._others()):
            return inf
        if self._is_hurried:
            return 0.0
        if self._is_starting and not self._dials:
            return FIRST_MOVE_S * share if self._must_dial_leader() else FIRST_SPARE_S * (1 + 2 * share) / 3
        return min(LONGEST_SPREAD_S, SPREAD_S * (1 << min(self._dials, 8))) * (1 + 9 * share) / 10

    def _must_dial_leader(self) -> bool:
        return self._leader not in ("", *self._linked())

    def _linked(self) -> list[str]:
        return [one.peer_id for one in (self._current, self._attempt) if one is not None]

    def _others(self) -> list[LeaderIs]:
        linked = self._linked()
        return [LeaderIs(one.peer_id, one.addresses) for one in self._current.members if one.peer_id not in linked]

    def _next_member(self) -> LeaderIs | None:
        if self._must_dial_leader():
            return self._current.leader
        member = min(self._others(), key=lambda one: self._turns.get(one.peer_id, self._random.random()), default=None)
        if member is not None:
            self._turns[member.peer_id] = self._last_turn()
        return member

    def _last_turn(self) -> float:
        return max([1.0, *self._turns.values()]) + 1

    def _consider(self, new: Attempt | None) -> None:
        """Make ``new`` the spare link if it is an improvement, and close the link that is left over."""
        if new is None:
            return
        old = self._attempt
        is_better = old is None or new.peer_id == self._leader or (new.leader.peer_id and not old.leader.peer_id)
        # SAFETY 77: a replica of another cluster would report that the session has ended.
        is_usable = new.cluster_id == self._current.cluster_id and new.peer_id not in self._linked()
        if self._scope.cancel_called or not (is_better and is_usable):
            new.close()
            return
        if old is not None:
            old.close()
        self._attempt, new.on_change = new, self._on_change
        self.changed.set()
