"""When a leader sends what nobody waits for: the commit index, and what it has withheld from spare members (docs/internals/loop.md).

A message for each follower and each write costs more than all the rest of that write. So the core sends at once only what a majority needs,
and this says when the rest follows: together with a later entry, or ``WITHHELD_NS`` after the last one. That is also how long a call
waits if a member of that majority stands still.

While writes follow each other, spare members get them every ``WITHHELD_NS``. If all followers have said, with their answer to the last
heartbeat, that nobody watches or waits there, they get them every ``UNATTENDED_NS``.

In:  each proposal, the end of each turn, heartbeats. Out: ``due_ns``, at which the replica calls ``send``.
"""

from __future__ import annotations

from typing import Final

from tauraft.core import Raft
from tauraft.replica.applying import Applying
from tauraft.replica.proposer import NEVER_NS

WITHHELD_NS: Final = 5_000_000
UNATTENDED_NS: Final = 50_000_000


class Withheld:
    def __init__(self, raft: Raft, applying: Applying) -> None:
        self._raft, self._applying = raft, applying
        self.due_ns = NEVER_NS
        self._since_ns = 0
        self._lag_ns = WITHHELD_NS
        self._unattended: set[str] = set()  # the peers that have said so since the last heartbeat
        self._is_attended = False  # this replica, since the last heartbeat
        self._news_ns = applying.news_ns  # at the last heartbeat

    # A follower.

    def attend(self) -> None:
        self._is_attended = True

    def may_lag(self) -> bool:
        """Asked once for each heartbeat: were there writes since the last one, and nobody here who would notice if they came late?"""
        may_lag = not self._is_attended and self._applying.news_ns != self._news_ns
        self._is_attended, self._news_ns = False, self._applying.news_ns
        return may_lag

    # The leader.

    def hear_unattended(self, peer_id: str) -> None:
        self._unattended.add(peer_id)

    def tick(self) -> None:
        others = len(self._raft.membership.all_members()) - 1
        self._lag_ns = UNATTENDED_NS if len(self._unattended) >= others else WITHHELD_NS
        self._unattended.clear()

    def plan(self, now_ns: int) -> None:
        """At the end of a turn. Commits of keepalives alone wait for the next heartbeat."""
        applying = self._applying
        if not self._raft.withholds(with_commit=applying.has_news):
            self.due_ns, applying.has_news = NEVER_NS, False
        elif self.due_ns == NEVER_NS:
            self._since_ns, self.due_ns = now_ns, now_ns + WITHHELD_NS

    def before_entry(self, now_ns: int) -> None:
        """Sent with an entry, it costs the majority no message of its own. So while commits follow each other, it waits for one."""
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
