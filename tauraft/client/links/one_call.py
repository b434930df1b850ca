"""Sends an administrative call, or a few queries, to this host's node, over a blocking socket.

This is for commands such as ``tauraft status``, which health checks run all day. Importing and starting a full client
would take twice as long as the rest of such a command. There is no session and no retry. If the answer does not come at
once, the result is None, and the caller starts a full client, which can diagnose the problem.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from itertools import chain, count
from typing import Any, Final

import msgpack

from tauraft import errors
from tauraft.protocol import PROTOCOLS, Ask, Call, Failed, Hello, Response, Welcome, decode_to_client, encode
from tauraft.transport.frames import FrameSplitter, Kind, MalformedStream, packed
from tauraft.transport.socket_file import SERVED, peer_credentials, short_path

TIMEOUT_S: Final = 1.0
_FAILURES: Final = (OSError, ValueError, MalformedStream)  # A malformed message raises ValueError.


def ask_node(
    directory: str,
    namespace: str,
    method: str,
    label: str,
    timeout_s: float = TIMEOUT_S,
    on_waiting: Callable[[str], object] = lambda reason: None,
) -> Any:
    """Call ``method`` on the node that owns ``directory``, and return its answer, or None if anything fails.

    The method must be read-only and take no arguments. If the node runs but has no replica yet, for example because it
    has not joined a cluster, ``on_waiting`` is called with the node's explanation.
    """
    with suppress(*_FAILURES), connect_node(directory, namespace, label, timeout_s, on_waiting) as node:
        if node is not None and isinstance(reply := node.request(Call(1, method, {})), Response):
            return msgpack.unpackb(reply.data, use_list=False)
    return None


@contextmanager
def connect_node(
    directory: str,
    namespace: str,
    label: str,
    timeout_s: float,
    on_waiting: Callable[[str], object] = lambda reason: None,
) -> Iterator[NodeConnection | None]:
    """Yield a connection to the node that owns ``directory``, or None if anything fails."""
    node = None
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        with suppress(*_FAILURES):
            sock.settimeout(min(timeout_s, TIMEOUT_S))
            with short_path(os.path.join(directory, "socket")) as path:
                sock.connect(path)
            if peer_credentials(sock)[0] == os.geteuid():
                node = _greet(sock, namespace, label, on_waiting)
        yield node


class NodeConnection:
    """A connection that the node has welcomed. It carries one request at a time."""

    def __init__(self, sock: socket.socket, frames: Iterator[bytes], has_leader: bool) -> None:
        self._socket, self._frames, self._has_leader = sock, frames, has_leader
        self._numbers = count(1)

    def can_read(self, is_stale: bool) -> bool:
        """Return whether the node answers queries now.

        The node rejects an empty query only after a quorum has confirmed the read, and calls no authorization hook for
        it. So if the leader has just been lost, the hooks see the real query only once, from the caller's client.
        """
        if not is_stale and not self._has_leader:
            return False
        return isinstance(self._ask(b"", "stale" if is_stale else "linearizable"), errors.InvalidCommand)

    def query(self, payload: bytes, consistency: str, timeout_s: float) -> bytes | None:
        """Return the encoded answer to a query, or raise its error. Return None if the node does not reply in time."""
        self._socket.settimeout(timeout_s)
        answer = self._ask(payload, consistency)
        if isinstance(answer, errors.TauraftError):
            raise answer
        return answer

    def call(self, method: str, arguments: Mapping[str, Any], timeout_s: float) -> Any:
        """Return the answer to a read-only administrative call, or raise its error, as ``query`` does."""
        self._socket.settimeout(timeout_s)
        answer = self._answer_to(Call(next(self._numbers), method, arguments))
        if isinstance(answer, errors.TauraftError):
            raise answer
        return None if answer is None else msgpack.unpackb(answer, use_list=False)

    def request(self, request: Ask | Call) -> Response | Failed | None:
        """Send ``request``, and return its reply, or None if the node closes the connection."""
        self._socket.sendall(packed(encode(request)))
        for reply in map(decode_to_client, self._frames):
            # Other messages are notifications that every client receives, such as that there is no leader.
            if isinstance(reply, Response | Failed) and reply.request == request.request:
                return reply
        return None

    def _ask(self, payload: bytes, consistency: str) -> bytes | errors.TauraftError | None:
        return self._answer_to(Ask(next(self._numbers), consistency, payload, 0))

    def _answer_to(self, request: Ask | Call) -> bytes | errors.TauraftError | None:
        with suppress(*_FAILURES):
            if (reply := self.request(request)) is not None:
                return reply.data if isinstance(reply, Response) else errors.decode(reply.error)
        return None


def is_listening(directory: str) -> bool:
    """Return whether a process listens on the Unix socket in ``directory``. If in doubt, return True."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            sock.settimeout(TIMEOUT_S)
            with short_path(os.path.join(directory, "socket")) as path:
                sock.connect(path)
    except OSError as error:
        return not isinstance(error, FileNotFoundError | ConnectionRefusedError)
    return True


def _greet(
    sock: socket.socket, namespace: str, label: str, on_waiting: Callable[[str], object]
) -> NodeConnection | None:
    splitter, early = FrameSplitter(), list[bytes]()
    sock.sendall(packed(msgpack.packb([PROTOCOLS[0], namespace, {}, ""]), Kind.HELLO))
    while not splitter.control:
        if not (data := sock.recv(4096)):
            return None
        early += splitter.feed(data)  # A node that is not serving yet says so right after its handshake.
    if msgpack.unpackb(splitter.control[0][1])[0] != SERVED:
        return None
    sock.sendall(packed(encode(Hello(PROTOCOLS[0], label, socket.gethostname(), os.getpid()))))
    frames = chain(early, _frames(sock, splitter))
    for frame in frames:
        match decode_to_client(frame):
            case Welcome(leader=leader):
                return NodeConnection(sock, frames, bool(leader))
            case Failed(request=0, error=reason):
                on_waiting(str(errors.decode(reason)))
                return None
            case _:
                pass  # Ignore the notifications that every client receives.
    return None


def _frames(sock: socket.socket, splitter: FrameSplitter) -> Iterator[bytes]:
    """Yield frames until the node closes the connection, as it does for an unknown namespace or protocol."""
    while data := sock.recv(64 << 10):
        yield from splitter.feed(data)
