"""Remembers in which third-party handler a leader's process died, so that it does not die there at every start.

The handler that is running stands in a small memory-mapped file, which costs no system call and outlasts the process.
One death proves nothing, because a kill or a power cut can strike during any handler. It only makes that handler a
*suspect*. The suspect is *convicted* if the process dies in it again, either in the handler's first call since the start
or in the first repetition of the same command. The leader then suspends the plugin instead of making that call
(SAFETY 119).

A conviction lasts only as long as the process, because the next start may have corrected code.
"""

from __future__ import annotations

import mmap
import os
import struct
from contextlib import suppress
from typing import Final
from zlib import crc32

from tauraft.server.state_machine import Handler
from tauraft.util.logs import get_logger

DEATHS_FILE: Final = "preparing"
_NOTHING, _RUNNING, _SUSPECT, _RUNNING_AGAIN = range(4)
_RECORD: Final = struct.Struct("<BI250p")  # one of those states, the checksum of the command, and the handler's name
_log = get_logger("tauraft.plugins")


class HandlerDeaths:
    """The ``Deaths`` of one replica. Without a usable file, it remembers nothing."""

    def __init__(self, directory: str, namespace: str) -> None:
        self._record: mmap.mmap | bytearray = bytearray(_RECORD.size)
        self._path = os.path.join(directory, DEATHS_FILE)
        if os.path.exists(self._path):
            self._open()
        self._names: dict[Handler, bytes] = {}
        state, checksum, name = _RECORD.unpack(self._record)
        self._suspect: tuple[int, bytes] | None = None if state == _NOTHING else (checksum, name)
        self._is_convicted = state == _RUNNING_AGAIN
        self._has_returned = False  # whether any call of the suspect has returned in this process
        self._running, self._state = (0, b""), _RUNNING  # of the last call
        if state in (_RUNNING, _RUNNING_AGAIN):
            _log.warning(
                "%s: the previous process ended while it ran the handler %s. If that handler keeps ending the process, "
                "its plugin will be suspended",
                namespace,
                name.decode(errors="replace"),
            )
        self.left()

    def entering(self, handler: Handler, payload: bytes) -> bool:
        name = self._names.get(handler) or self._name_of(handler)
        checksum = crc32(payload)
        if self._suspect is None:
            self._state = _RUNNING
            _RECORD.pack_into(self._record, 0, _RUNNING, checksum, name)
            return True
        is_repeated = self._is_repeated(checksum, name)
        if is_repeated and self._is_convicted:
            self._is_convicted = False  # after `tauraft resume-plugin`, the call is tried again
            return False
        self._running, self._state = (checksum, name), _RUNNING_AGAIN if is_repeated else _RUNNING
        _RECORD.pack_into(self._record, 0, self._state, checksum, name)
        return True

    def left(self) -> None:
        suspect = self._suspect
        if suspect is None or suspect == self._running:
            self._suspect, self._record[0] = None, _NOTHING
        else:
            self._has_returned |= self._running[1] == suspect[1]
            _RECORD.pack_into(self._record, 0, _SUSPECT, *suspect)

    def died(self, handler: Handler, payload: bytes) -> None:
        name = self._name_of(handler)
        _RECORD.pack_into(self._record, 0, self._state, crc32(payload), name)

    def close(self) -> None:
        if isinstance(self._record, mmap.mmap):
            self._record.close()
        self._record = bytearray(_RECORD.size)

    def _open(self) -> None:
        if not isinstance(self._record, mmap.mmap):
            with suppress(OSError, ValueError):
                self._record = _map(self._path)

    def _is_repeated(self, checksum: int, name: bytes) -> bool:
        suspect = self._suspect
        return suspect is not None and name == suspect[1] and (checksum == suspect[0] or not self._has_returned)

    def _name_of(self, handler: Handler) -> bytes:
        self._open()  # a member that never runs a handler needs no file
        name = self._names[handler] = "/".join(handler).encode()[:249]
        return name


def _map(path: str) -> mmap.mmap:
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b") as file:
        # Writing reserves the block. On a full disk, a store into a sparse mapping would kill the process.
        kept = file.read(_RECORD.size)
        file.seek(0)
        file.write(kept if len(kept) == _RECORD.size else bytes(_RECORD.size))
        file.flush()
        return mmap.mmap(file.fileno(), _RECORD.size)
