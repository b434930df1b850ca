"""Holds the one instance of an async fsspec backend, such as s3fs, and decides when a failure leads to a new one.

An instance reads its credentials only once, so renewed credentials need a new instance. But fsspec cannot close the old
one. It stays in memory until a full garbage collection, which may be days away and which would pause the application if
we forced it. An instance of adlfs is never freed. A failed instance is therefore replaced soon only if its credentials
are seen to have changed. Otherwise each instance that the current outage has left in memory doubles the wait.
s3fs needs no new instance for new keys, because ``s3_session`` searches for them.
"""

from __future__ import annotations

import os
import threading
import weakref
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final

from tauraft.backup_stores.opening import open_store
from tauraft.node.backups.exit_loop import exit_loop, is_exiting
from tauraft.node.backups.s3_session import S3Session

SHORTEST_USE_S: Final = 5.0
MOST_DOUBLINGS: Final = 9  # so a renewal that cannot be seen takes at most 43 minutes
OUTAGE_ENDS_S: Final = 3_600.0  # failures that are further apart belong to different outages
_VARIABLE_PREFIXES: Final = ("AWS_", "AZURE_", "FSSPEC_", "GOOGLE_")
_DEFAULT_FILES: Final = ("~/.aws/credentials", "~/.aws/config", "~/.config/gcloud/application_default_credentials.json")


class SharedInstance:
    """The file system for ``url``. The event loop sets the two flags, and worker threads call ``open``."""

    def __init__(self, url: str) -> None:
        self.has_failed = False
        self.is_urgent = False  # whether the next replacement may skip the wait
        self._url = url
        self._lock = threading.Lock()
        self._opened: tuple[Any, str] | None = None
        self._s3: S3Session | None = None
        self._created_at_s = self._failed_at_s = self._asked_at_s = 0.0
        self._credentials = b""
        self._discarded: list[weakref.ref[Any]] = []

    def open(self, now_s: float) -> tuple[Any, str]:
        """Return the file system and the URL's path in it."""
        with self._lock:
            has_failed, self.has_failed = self.has_failed, False
            if has_failed:
                if now_s - self._failed_at_s > OUTAGE_ENDS_S:
                    self._discarded.clear()
                self._failed_at_s = now_s
            if self._opened is not None:
                files = self._opened[0]
                is_outdated = is_exiting() and files.loop is not exit_loop()
                if is_outdated or (has_failed and (self._may_replace(now_s) or self._finds_first_keys(now_s))):
                    self._discarded.append(weakref.ref(files))
                    self._opened, self.is_urgent = None, False
            if self._opened is None:
                self._created_at_s, self._credentials = now_s, _credentials_digest()
                self._opened = _create(self._url)
                self._s3 = S3Session.attach_to(self._opened[0])
            return self._opened

    def _may_replace(self, now_s: float) -> bool:
        self._discarded = [one for one in self._discarded if one() is not None]
        age_s = now_s - self._created_at_s
        if self.is_urgent or age_s >= SHORTEST_USE_S * 2 ** min(len(self._discarded), MOST_DOUBLINGS):
            return True
        return age_s >= SHORTEST_USE_S and _credentials_digest() != self._credentials

    def _finds_first_keys(self, now_s: float) -> bool:
        """Renew the keys of s3fs, and return whether it needs a new instance because it began without any."""
        if self._s3 is None or now_s - max(self._created_at_s, self._asked_at_s) < SHORTEST_USE_S:
            return False
        self._asked_at_s = now_s
        return self._s3.renew_keys()


def _credentials_digest() -> bytes:
    """Return a digest of the settings and files in which the backends of the large clouds look for credentials."""
    import fsspec

    variables = {name: value for name, value in os.environ.copy().items() if name.startswith(_VARIABLE_PREFIXES)}
    digest = blake2b(ascii((sorted(variables.items()), fsspec.config.conf)).encode())
    for path in filter(os.path.isfile, map(os.path.expanduser, (*_DEFAULT_FILES, *variables.values()))):
        with suppress(OSError):
            found = os.stat(path)
            digest.update(b"%d %d %d" % (found.st_ino, found.st_size, found.st_mtime_ns))
    return digest.digest()


def _create(url: str) -> tuple[Any, str]:
    options = {"loop": exit_loop()} if is_exiting() else {}
    return open_store(url, use_listings_cache=False, **options)
