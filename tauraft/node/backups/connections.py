"""Decides which instance of an fsspec file system serves each request to the backup storage.

An instance reads its credentials and connects only once, so a failed request leads to a new instance. An async backend,
such as s3fs, serves all requests with one instance. Any other backend may have a single connection that is not
thread-safe, as SFTP and FTP do, so each running request has an instance to itself. ``storage.py`` makes the requests.
"""

from __future__ import annotations

import socket
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any, Final

import trio

from tauraft.engine.exit_loop import exit_loop, is_exiting

# An async instance is expensive to create, so it is kept for at least this long, even if every request fails. This
# leaves a final backup enough time to try a new one.
SHORTEST_USE_S: Final = 5.0


class Connection:
    """One instance of the file system for ``url``, which is created at its first use."""

    def __init__(self, url: str) -> None:
        self.created_at_s = trio.current_time()
        self.is_shared = False
        self.close: Callable[[], object] = lambda: None
        self._url = url
        self._opened: tuple[Any, str] | None = None

    def open(self) -> tuple[Any, str]:
        """Return the file system and the URL's path in it. Call this in a worker thread, before each request."""
        import fsspec

        opened, scheme = self._opened, self._url.partition("://")[0]
        options: dict[str, Any] = {"skip_instance_cache": True}
        self.is_shared = fsspec.get_filesystem_class(scheme).async_impl
        if self.is_shared:
            options["use_listings_cache"] = False  # other backends may pass unknown options on to their client
            if is_exiting():
                options["loop"] = exit_loop()
                if opened is not None and opened[0].loop is not options["loop"]:
                    opened = None
        if opened is None:
            opened = self._opened = fsspec.core.url_to_fs(self._url, **options)
            if scheme in ("sftp", "ssh") and not self.is_shared:
                self._adopt_ssh_client(opened[0].client)
        if not self.is_shared:
            opened[0].dircache.clear()
        return opened

    def _adopt_ssh_client(self, client: Any) -> None:
        # paramiko's thread would keep an unused connection open for ever.
        closer = self.close = weakref.finalize(self, client.close)
        closer.atexit = False  # the final backup may still need the connection
        if isinstance(link := client.get_transport().sock, socket.socket):
            # Nagle's algorithm would delay each 32 KiB of an upload by about 40 ms.
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)


class Connections:
    """The connections that are available for the next request. Call the methods in the event loop."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._available: deque[Connection] = deque()

    def acquire(self) -> Connection:
        """Return a connection for one request. A cancelled request does not release it, because its thread runs on."""
        if not self._available:
            return Connection(self._url)
        return self._available[0] if self._available[0].is_shared else self._available.popleft()

    def release(self, connection: Connection, *, has_failed: bool) -> None:
        is_kept = connection.is_shared and trio.current_time() - connection.created_at_s < SHORTEST_USE_S
        if has_failed and not is_kept:
            connection.close()
            self._available.clear()  # the others have the same credentials and the same server
        elif not (connection.is_shared and self._available):
            self._available.append(connection)
