"""Tracks which processes use a namespace, on systems that lack the byte-range locks of ``presence.py``.

Each *share* is a file in the data directory on which its process holds an flock. A killed process leaves an unlocked
file, which the next check deletes. Shares only decide whether a member leaves, and never end a session (SAFETY 44).
"""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress

from tauraft.storage.file_system import open_private
from tauraft.util.system import fcntl


class ShareFiles:
    """One process's shares in the data directory ``path``. ``add`` and ``has_others`` may raise ``OSError``."""

    def __init__(self, path: str) -> None:
        self._path, self._process = path, os.getpid()
        self._own: dict[str, tuple[str, int]] = {}  # the path and the descriptor of each share

    def add(self, name: str) -> None:
        if name in self._own:
            return
        unique = os.urandom(8).hex()
        temporary, final = (os.path.join(self._path, prefix + unique) for prefix in (".share.new.", _prefix(name)))
        descriptor = open_private(temporary, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        self._own[name] = temporary, descriptor
        try:
            # Lock the file before it gets its name, or another process could delete it as a dead process's.
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            os.rename(temporary, final)
        except OSError:
            self.remove(name)
            raise
        self._own[name] = final, descriptor

    def remove(self, name: str) -> None:
        if name in self._own:
            path, descriptor = self._own.pop(name)
            if self._process == os.getpid():  # a forked child only closes its copy of the descriptor
                with suppress(OSError):
                    os.unlink(path)
            os.close(descriptor)

    def has_others(self, name: str) -> bool:
        """Return whether another process has a share of ``name``."""
        own, found = {path for path, _ in self._own.values()}, False
        for entry in os.listdir(self._path):
            path = os.path.join(self._path, entry)
            if entry.startswith(".share.") and not entry.startswith(".share.new.") and path not in own:
                try:
                    with suppress(FileNotFoundError), open(path, "rb") as file:
                        fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                        os.unlink(path)
                except BlockingIOError:
                    found |= entry.startswith(_prefix(name))
        return found

    def close(self) -> None:
        for name in list(self._own):
            self.remove(name)


def _prefix(name: str) -> str:
    return f".share.{hashlib.sha256(name.encode()).hexdigest()[:16]}."
