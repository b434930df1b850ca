"""Decides which instance of an fsspec file system serves each request to the backup storage.

An instance reads its credentials and connects only once, so a failed request leads to a new instance. An async backend,
such as s3fs, serves all requests with one ``SharedInstance``. Any other backend may have one connection that is not
thread-safe, as SFTP and FTP do, so each running request has an instance to itself. ``storage.py`` makes the requests.
"""

from __future__ import annotations

import socket
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

from tauraft.node.backups.shared_instance import SharedInstance


class Connection:
    """One request's access to the file system for ``url``, which is created at its first use."""

    def __init__(self, url: str, shared: SharedInstance) -> None:
        self.close: Callable[[], object] = lambda: None
        self._url, self._shared = url, shared
        self._opened: tuple[Any, str] | None = None

    def open(self, now_s: float) -> tuple[Any, str]:
        """Return the file system and the URL's path in it. Call this in a worker thread, before each request."""
        import fsspec

        opened, scheme = self._opened, self._url.partition("://")[0]
        if fsspec.get_filesystem_class(scheme).async_impl:
            return self._shared.open(now_s)
        if opened is None:
            opened = self._opened = fsspec.core.url_to_fs(self._url, skip_instance_cache=True)
            if scheme in ("sftp", "ssh"):
                self._adopt_ssh_client(opened[0].client)
        opened[0].dircache.clear()  # the backend might pass ``use_listings_cache`` on to its client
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
        self.shared = SharedInstance(url)
        self._url = url
        self._available: deque[Connection] = deque()

    def acquire(self) -> Connection:
        """Return a connection for one request. A cancelled request does not release it, because its thread runs on."""
        return self._available.popleft() if self._available else Connection(self._url, self.shared)

    def release(self, connection: Connection, *, has_failed: bool) -> None:
        if has_failed:
            self.shared.has_failed = True
            connection.close()
            self._available.clear()  # the others have the same credentials and the same server
        else:
            self._available.append(connection)
