"""Decides which instance of an fsspec file system serves each request to the backup storage.

An instance reads its credentials and connects only once, so a failed request leads to a new instance. An async backend,
such as s3fs, serves all requests with one ``SharedInstance``. Any other backend may have one connection that is not
thread-safe, as SFTP and FTP do, so each running request has an instance to itself. ``storage.py`` makes the requests.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

from tauraft.backup_stores.opening import closer_of, open_store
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
            opened = self._opened = open_store(self._url)
            closer = self.close = weakref.finalize(self, closer_of(opened[0]))
            closer.atexit = False  # the final backup may still need the connection
        opened[0].dircache.clear()  # the backend might pass ``use_listings_cache`` on to its client
        return opened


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
