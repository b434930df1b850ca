"""Decides when a leader sends deferred entries and commit indexes to its followers (docs/internals/loop.md).

Sending a message to every follower for every write would cost more than the rest of the write. The Raft core therefore
sends a new entry immediately only to enough followers to form a majority, and defers the other messages.

This module sends the deferred messages together with a later entry, or after ``WITHHELD_NS`` if no entry follows. If a
follower that got the entry immediately stalls, the write is therefore delayed by ``WITHHELD_NS``.

During a steady stream of writes, the followers that the majority does not need are updated every ``WITHHELD_NS``. The
interval grows to ``UNATTENDED_NS`` if every follower reports that none of its clients is watching or waiting for data.

The replica calls ``before_entry`` before each proposal, ``tick`` at each heartbeat, and ``plan`` after each round of
processing. It calls ``send`` when the time ``due_ns`` is reached.
"""

from __future__ import annotations

from typing import Final

from tauraft.core import Raft
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.proposing.proposer import NEVER_NS

WITHHELD_NS: Final = 5_000_000
UNATTENDED_NS: Final = 50_000_000


class DeferredSends:
    def __init__(self, raft: Raft, applying: Applying) -> None:
        self._raft, self._applying = raft, applying
        self.due_ns = NEVER_NS
        self._since_ns = 0
        self._lag_ns = WITHHELD_NS
        self._unattended: set[str] = set()  # the peers that reported no waiting clients since the last heartbeat
        self._is_attended = False  # a client has watched or waited on this replica since the last heartbeat
        self._news_ns = applying.news_ns  # the value of ``applying.news_ns`` at the last heartbeat

    # On a follower.

    def attend(self) -> None:
        self._is_attended = True

    def may_lag(self) -> bool:
        """Return whether this follower can tolerate delayed updates from the leader. Call this once per heartbeat.

        The result is True if writes have arrived since the last heartbeat and no local client was watching or waiting
        for them. If there were no writes, the result is False, because the leader has no updates to delay.
        """
        may_lag = not self._is_attended and self._applying.news_ns != self._news_ns
        self._is_attended, self._news_ns = False, self._applying.news_ns
        return may_lag

    # On the leader.

    def hear_unattended(self, peer_id: str) -> None:
        self._unattended.add(peer_id)

    def tick(self) -> None:
        others = len(self._raft.membership.all_members()) - 1
        self._lag_ns = UNATTENDED_NS if len(self._unattended) >= others else WITHHELD_NS
        self._unattended.clear()

    def plan(self, now_ns: int) -> None:
        """Set the deadline for sending deferred entries and the commit index to followers. Called after each turn.

        A commit that covers only keepalives sets no deadline, because the next heartbeat carries it.
        """
        applying = self._applying
        if not self._raft.withholds(with_commit=applying.has_news):
            self.due_ns, applying.has_news = NEVER_NS, False
        elif self.due_ns == NEVER_NS:
            self._since_ns, self.due_ns = now_ns, now_ns + WITHHELD_NS

    def before_entry(self, now_ns: int) -> None:
        """Decide whether to update all followers with the entry that is about to be proposed.

        A new entry normally goes only to enough followers to form a majority, and the others are updated later.
        Updating them together with a new entry saves a separate message. This method does so once they have waited for
        ``_lag_ns``.
        """
        if self.due_ns == NEVER_NS:
            return
        log = self._raft.log
        if now_ns >= self._since_ns + self._lag_ns:
            self.send()
        elif log.commit == log.last_index:
            self.due_ns = now_ns + WITHHELD_NS

    def send(self) -> None:
        self.due_ns, self._applying.has_news = NEVER_NS, False
        self._raft.send_withheld()
