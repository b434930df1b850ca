"""When a leader sends what nobody waits for: the commit index, and what it has withheld from spare members (docs/internals/loop.md).

A message for each follower and each write costs more than all the rest of that write. So the core sends at once only what a majority needs,
and this says when the rest follows: together with a later entry, or ``WITHHELD_NS`` after the last one. That is also how long a call
waits if a member of that majority stands still.

In:  each proposal, and the end of each turn. Out: ``due_ns``, at which the replica calls ``send``.
"""

from __future__ import annotations

from typing import Final

from tauraft.core.raft import Raft
from tauraft.replica.applying import Applying
from tauraft.replica.proposer import NEVER_NS

WITHHELD_NS: Final = 5_000_000


class Withheld:
    def __init__(self, raft: Raft, applying: Applying) -> None:
        self._raft, self._applying = raft, applying
        self.due_ns = NEVER_NS
        self._since_ns = 0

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
        if now_ns >= self._since_ns + WITHHELD_NS:
            self.send()
        elif log.commit == log.last_index:
            self.due_ns = now_ns + WITHHELD_NS

    def send(self) -> None:
        self.due_ns, self._applying.has_news = NEVER_NS, False
        self._raft.send_withheld()
