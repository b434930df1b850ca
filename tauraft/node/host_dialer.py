"""Connects a cluster object to the replica of its data directory, in whichever process runs it."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

import trio

from tauraft.client.evidence import Greetings
from tauraft.client.links.connector import LinkFailed, LinkObserver, StreamDialer
from tauraft.client.links.detour import DetourConfig
from tauraft.client.links.detour.network import open_detour_transport
from tauraft.errors import PluginMissing, TauraftError
from tauraft.node import reach
from tauraft.node.joining import join_tokens
from tauraft.protocol import LeaderIs, Link, LinkUser
from tauraft.storage.data_dir import why_holder_is_silent
from tauraft.transport.local_socket import connect_local
from tauraft.transport.transport import (
    MessageStream,
    PeerUnreachable,
)

if TYPE_CHECKING:
    from tauraft.node.namespace import Namespace

DIAL_TIMEOUT_S = 4.0  # shorter than a client's timeout for the replica's ``Welcome``
LOOK_AGAIN_S = 0.1
# If the holder opens a namespace on behalf of a standby, it uses the standby's values of these options.
ASKED_OPTIONS = ("expect", "max_voters", "bootstrap_timeout", "bootstrap_threshold", "force_bootstrap")
# It also uses these, if the standby has a ``backup_url``.
BACKUP_OPTIONS = ("backup_url", "backup_interval", "backup_keep", "disposable", "on_close", "forget_after")


def detour_config(namespace: Namespace) -> DetourConfig | None:
    """Return how a standby reaches the other members, or None if it cannot dial them with tauraft's own transport."""
    node, options = namespace.node, namespace.node.options
    if node.is_in_memory or options.host is not None or node.hook_calls.is_implemented("tauraft_transport"):
        return None
    has_joined = options.join_token is not None and not options.encryption_key
    key_file = join_tokens.key_file(node.data_dir) if has_joined else options.key_file
    network = partial(open_detour_transport, options.encryption_key, key_file, insecure=options.insecure)
    return DetourConfig(namespace.options.namespace, network, lambda: node.presence, namespace.seen)


class HostDialer:
    """Connects to the replica, either directly in this process or through the socket of the process that runs it."""

    has_choice = False

    def __init__(self, namespace: Namespace) -> None:
        self._namespace = namespace
        self.greetings = Greetings(lambda: why_holder_is_silent(namespace.node.data_dir))
        self._refusal: PluginMissing | None = None  # the error that the data directory's holder sent

    async def dial(self, user: LinkUser, leader: LeaderIs | None, nursery: trio.Nursery) -> Link:
        namespace, node, why_waiting = self._namespace, self._namespace.node, ""
        with trio.move_on_after(DIAL_TIMEOUT_S):
            while namespace.fatal_error is None or namespace.may_relay:
                changed = namespace.changed
                if namespace.service is not None:
                    return namespace.service.connect_local(user, presence=node.presence)
                why_waiting = "" if node.is_holder else reach.why_standby_waits(node.data_dir, namespace.options)
                if not (node.is_holder or why_waiting):
                    try:
                        return await self._through_socket(user, nursery)
                    except LinkFailed:
                        if self._refusal is not None:
                            raise LinkFailed(str(self._refusal), self._refusal) from None
                        node.try_lock_now()
                with trio.move_on_after(LOOK_AGAIN_S):
                    await changed.wait()
        raise LinkFailed(why_waiting or namespace.unavailable_reason or "the node is starting", namespace.fatal_error)

    async def _through_socket(self, user: LinkUser, nursery: trio.Nursery) -> Link:
        namespace, node = self._namespace, self._namespace.node
        options = namespace.options

        async def open_stream(leader: LeaderIs | None) -> MessageStream:
            asked = ASKED_OPTIONS + (BACKUP_OPTIONS if options.backup_url else ())
            wants = {
                "plugins": node.required_plugins,
                "options": {name: getattr(options, name) for name in asked},
            }
            self._refusal = None
            try:
                with self.greetings.attempt():
                    stream = await connect_local(node.socket_path, options.namespace, nursery, wants, node.presence)
            except PluginMissing as missing:
                self._refusal = missing
                raise PeerUnreachable(str(missing)) from missing
            except TauraftError as error:
                namespace.fail(error)
                raise PeerUnreachable(str(error)) from error
            node.plugin_code.compare(stream.peer_plugin_code, stream.peer_pid, node.data_dir)
            return stream

        observer = LinkObserver(user, namespace.seen)
        return await StreamDialer(open_stream, has_choice=False).dial(observer, None, nursery)
