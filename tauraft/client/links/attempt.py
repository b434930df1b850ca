"""The state of one link from a client to a replica, from dialling until it closes."""

from __future__ import annotations

from collections.abc import Callable

import trio

from tauraft.protocol import Failed, LeaderIs, Link, MemberAddress, Moved, ToClient, Welcome
from tauraft.util.logs import get_logger

logger = get_logger("tauraft.client")


class Attempt:
    """Receives the messages of one link, and passes those that concern the session to ``tell``.

    A spare link tells the session nothing until ``use`` is called (SAFETY 77). It then reports what a new link to the
    same replica would report.
    """

    def __init__(self, tell: Callable[[ToClient], object], *, is_spare: bool = False) -> None:
        self.link: Link | None = None
        self.welcomed = trio.Event()
        self.is_closed = False
        self.is_current = False
        self.was_settled = False  # True if the session was attached when the client left this link.
        self._welcomed_by = ""
        self.cluster_id = b""
        self.members: tuple[MemberAddress, ...] = ()
        self.leader = LeaderIs("", ())
        self.has_new_leader = False  # True if the replica has named another leader since its welcome.
        # This is called when the link closes, and when the replica reports other members or another leader.
        self.on_change: Callable[[], object] = lambda: None
        self._tell = tell
        # The newest message of each kind that a spare link has received, oldest first.
        self._held: dict[object, ToClient] | None = {} if is_spare else None

    @property
    def peer_id(self) -> str:
        """The replica that answers. On a detour, this is not the node that the link names."""
        return self._welcomed_by if self.link is None or self.link.is_of_host else self.link.peer_id

    def has_failed(self, successor: Attempt) -> bool:
        """Return whether the replica seems to be down, now that the client has left it for ``successor``.

        A replica that hangs or is cut off closes no link, but it does not learn of the new leader either.
        """
        return self.is_closed or self.leader.peer_id != successor.leader.peer_id

    def use(self) -> None:
        held, self._held, self.is_current = self._held or {}, None, True
        for message in held.values():
            self._tell(message)

    def close(self) -> None:
        self.is_current = False
        if self.link is not None:
            self.link.close()

    def received(self, message: ToClient) -> None:
        # A failure can arrive before any request, because a node that does not serve yet reports the reason.
        if isinstance(message, Welcome | Moved | LeaderIs | Failed):
            self._note(message)
        elif not self.is_current:
            return
        if self._held is None:
            self._tell(message)
        else:
            kind = message if isinstance(message, Moved) else type(message)
            self._held.pop(kind, None)
            self._held[kind] = message

    def _note(self, message: ToClient) -> None:
        before = self.leader.peer_id, self.members
        if isinstance(message, Welcome):
            self._welcomed_by, self.cluster_id, self.members = message.peer_id, message.cluster_id, message.members
            self.leader = LeaderIs(message.leader, ())
        elif isinstance(message, LeaderIs):
            self.leader = message
        if self.welcomed.is_set() and self.leader.peer_id != before[0]:
            self.has_new_leader = bool(self.leader.peer_id)
        if isinstance(message, Welcome):
            self.welcomed.set()
        if (self.leader.peer_id, self.members) != before:
            self.on_change()

    def link_closed(self, reason: str) -> None:
        logger.debug("link closed: %s", reason)
        self.is_closed = True
        self.welcomed.set()
        self.on_change()
