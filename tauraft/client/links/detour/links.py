"""Dials links on which a node's local client uses another member in its node's name (SAFETY 97).

To the session, such a link looks like one whose node relays its requests. The process therefore keeps its place for cron
jobs, and does not take another member's leadership for that of its own node.
"""

from __future__ import annotations

import trio

from tauraft import errors
from tauraft.client.links.connector import Dialer
from tauraft.client.links.detour import DetourConfig
from tauraft.protocol import Call, Failed, Hello, LeaderIs, Link, LinkUser, Response, ToClient, ToReplica, Welcome
from tauraft.protocol.calls import ACT_FOR_NODE, is_idempotent, needs_own_node


class DetourDialer:
    """Dials with ``inner``, on behalf of the member ``node`` of the cluster ``cluster_id``."""

    has_choice = True

    def __init__(self, inner: Dialer, config: DetourConfig, node: str, cluster_id: bytes) -> None:
        self._inner, self._config, self._node, self._cluster_id = inner, config, node, cluster_id

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        link = _DetourLink(user, self._config, self._node, self._cluster_id, nursery)
        link.inner = await self._inner.dial(link, leader, nursery)
        return link


class _DetourLink:
    """Stands between ``user`` and the link ``inner``, in both directions."""

    is_local, is_of_host = False, True

    def __init__(
        self, user: LinkUser, config: DetourConfig, node: str, cluster_id: bytes, nursery: trio.Nursery
    ) -> None:
        self.inner: Link
        self.peer_id = node
        self._user, self._config, self._cluster_id, self._nursery = user, config, cluster_id, nursery
        self._is_accepted = self._is_open = False

    @property
    def protocol(self) -> int:
        return self.inner.protocol

    @property
    def detour_member(self) -> str:
        """The peer id of the member that answers."""
        return self.inner.peer_id

    def send(self, message: ToReplica) -> None:
        if isinstance(message, Hello):
            # The member answers this call before its ``Welcome``, and so before the session uses any request number.
            self.inner.send_later(Call(1, ACT_FOR_NODE, {"node": self.peer_id, "presence": self._config.presence()}))
        if not self._holds_back(message):
            self.inner.send(message)

    def send_later(self, message: ToReplica) -> None:
        if not self._holds_back(message):
            self.inner.send_later(message)

    def close(self) -> None:
        self._is_open = False
        self.inner.close()

    def _holds_back(self, message: ToReplica) -> bool:
        """Keep back a call that is meant for the own node. If it is idempotent, the session resends it on returning."""
        if not isinstance(message, Call) or not needs_own_node(message.method):
            return False
        if not is_idempotent(message.method):
            self._nursery.start_soon(self._refuse, message)  # The session expects no answer from within ``send``.
        return True

    async def _refuse(self, call: Call) -> None:
        error = errors.Unavailable(
            f"{call.method} needs this host's node, which does not answer; nothing was sent", outcome="not-applied"
        )
        if self._is_open:
            self._user.received(Failed(call.request, 0, 0, errors.encode(error, with_details=True)))

    def received(self, message: ToClient) -> None:
        if not self._is_open:
            self._greet(message)
        if self._is_open:
            if isinstance(message, LeaderIs) and self._config.seen is not None:
                self._config.seen.note(message)
            self._user.received(message)

    def _greet(self, message: ToClient) -> None:
        if isinstance(message, Response):
            self._is_accepted = True
        elif isinstance(message, Welcome):
            # Any other member would report that the session has ended.
            self._is_open = self._is_accepted and message.cluster_id == self._cluster_id
            if not self._is_open:
                self.inner.close()
                self.link_closed("the member belongs to another cluster, or does not let this client act for its node")

    def link_closed(self, reason: str) -> None:
        self._is_open = False
        self._user.link_closed(reason)
