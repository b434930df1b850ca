"""Makes a single administrative call to this host's node, over a blocking socket.

This is for commands such as ``tauraft status``, which health checks run all day. Importing and starting a full client
would take twice as long as the rest of such a command. There is no session and no retry. If the answer does not come at
once, ``ask_node`` returns None, and the caller starts a full client, which can diagnose the problem.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, Final

import msgpack

from tauraft import errors
from tauraft.protocol import PROTOCOLS, Call, Failed, Hello, Response, Welcome, decode_to_client, encode
from tauraft.transport.frames import FrameSplitter, Kind, MalformedStream, packed
from tauraft.transport.socket_file import SERVED, peer_credentials, short_path

TIMEOUT_S: Final = 1.0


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
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
            sock.settimeout(min(timeout_s, TIMEOUT_S))
            with short_path(os.path.join(directory, "socket")) as path:
                sock.connect(path)
            if peer_credentials(sock)[0] != os.geteuid():
                return None
            return _ask(sock, namespace, method, label, on_waiting)
    except (OSError, ValueError, MalformedStream):  # A malformed message raises ValueError.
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


def _ask(sock: socket.socket, namespace: str, method: str, label: str, on_waiting: Callable[[str], object]) -> Any:
    splitter, early = FrameSplitter(), list[bytes]()
    sock.sendall(packed(msgpack.packb([PROTOCOLS[0], namespace, {}, ""]), Kind.HELLO))
    while not splitter.control:
        if not (data := sock.recv(4096)):
            return None
        early += splitter.feed(data)  # A node that is not serving yet says so right after its handshake.
    if msgpack.unpackb(splitter.control[0][1])[0] != SERVED:
        return None
    sock.sendall(packed(encode(Hello(PROTOCOLS[0], label, socket.gethostname(), os.getpid()))))
    is_welcomed = False
    for frame in chain(early, _frames(sock, splitter)):
        match decode_to_client(frame):
            case Welcome():
                is_welcomed = True
                sock.sendall(packed(encode(Call(1, method, {}))))
            case Response(1, _, data):
                return msgpack.unpackb(data, use_list=False)
            case Failed(request=0) if is_welcomed:
                pass  # The replica reports that it has no leader, but it still answers the call.
            case Failed(request=0, error=reason):
                on_waiting(str(errors.decode(reason)))
                return None
            case Failed():
                return None
            case _:
                pass  # Ignore the notifications that every client receives.
    return None


def _frames(sock: socket.socket, splitter: FrameSplitter) -> Iterator[bytes]:
    """Yield frames until the node closes the connection, as it does for an unknown namespace or protocol."""
    while data := sock.recv(64 << 10):
        yield from splitter.feed(data)
