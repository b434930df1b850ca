"""Reads and writes the file in which a node keeps what its log does not yet say about the entries that it has applied.

It is written only below level 8. The file is not synced, and one that is missing or damaged counts as empty.
``replay_check`` decides what goes into it.
"""

from __future__ import annotations

import posixpath
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from tauraft.fsm.declarations.attributes import all_tables
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.server.state_machine import Machine, Receipt
from tauraft.storage.file_system import File, FileSystem, read_checked, with_checksum
from tauraft.storage.log_store import LogStore
from tauraft.util.logs import get_logger
from tauraft.util.names import SYSTEM

FILE: Final = "plugin-digests"
SPARE_BYTES: Final = 128  # the content is padded to the size of the file, so that a save is a single write
DIGEST_BYTES: Final = 24
_log = get_logger("tauraft.plugins")


class SavedDigests(NamedTuple):
    """A digest of plugins' rows after the log entry ``entry``. Up to 0.6.0, the revision was not saved."""

    entry: int = 0
    digests: Sequence[Sequence[Any]] = ()  # pairs of a plugin's name and its digest
    revision: int = 0
    timers: Sequence[Sequence[Any]] = ()  # a plugin's name and its ``TimerDigest``; only in ``of_third_party``
    whole: bytes = b""  # the ``whole_digest``; only in ``of_all``

    @classmethod
    def of_all(cls, machine: Machine) -> SavedDigests:
        sums = machine.row_digests().items()
        digests = [[name, total.to_bytes(DIGEST_BYTES)] for name, total in sums if name != SYSTEM]
        # The digests leave out the rows that a migration has staged (SAFETY 94).
        whole = whole_digest(machine) if machine.receipts.third_party and not machine.state.paused else b""
        return cls(machine.applied_index, digests, machine.state.revision, whole=whole)

    @classmethod
    def of_third_party(cls, machine: Machine) -> SavedDigests:
        machine.tables.fold(machine.tables.stale_rows)
        digests = [
            [fsm.fsm_name, sum([table.digest for table in all_tables(fsm)]).to_bytes(DIGEST_BYTES)]
            for fsm in machine.receipts.third_party
        ]
        timers = [[fsm.fsm_name, *machine.plugin_timers.digest(fsm.fsm_name)] for fsm in machine.receipts.third_party]
        return cls(machine.applied_index, digests, machine.state.revision, timers)

    def differing(self, now: SavedDigests) -> list[str]:
        """Return the plugins that have other rows or timers in ``now``."""
        return [*dict.fromkeys(_differing(self.digests, now.digests, 1) + _differing(self.timers, now.timers, 2))]


class SavedEvidence(NamedTuple):
    """The digests of all plugins, the newer ones of the third-party plugins, and the receipts that the log lacks."""

    of_all: SavedDigests = SavedDigests()
    of_third_party: SavedDigests = SavedDigests()
    receipts: Sequence[Receipt] = ()


class EvidenceFile:
    """The file in the member's folder ``directory``. Call ``close`` after the last ``save``."""

    def __init__(self, files: FileSystem, directory: str, cluster_id: bytes) -> None:
        self.path = posixpath.join(directory, FILE)
        self._files, self._cluster_id = files, cluster_id
        self._file: File | None = None
        self._size = 0

    def load(self, log: LogStore) -> SavedEvidence:
        """Return what the previous run has saved, unless that describes entries which the open ``log`` lacks."""
        with suppress(OSError, ValueError, TypeError):
            data = read_checked(self._files, self.path)
            if data[:1] == b"\x93":  # up to 0.6.0, the file was an array of three fields
                cluster_id, index, digests = unpack_bytes(data)
                term, found = None, SavedEvidence(SavedDigests(index, digests))
            else:
                cluster_id, index, term, of_all, of_third_party, receipts, _ = unpack_bytes(data.rstrip(b"\0"))
                found = SavedEvidence(SavedDigests(*of_all), SavedDigests(*of_third_party), receipts)
            is_in_log = log.first_index <= index <= log.last_index and term in (None, log.term(index))
            if cluster_id == self._cluster_id and is_in_log:
                return found
        return SavedEvidence()

    def save(self, index: int, term: int, evidence: SavedEvidence) -> None:
        """Replace the content with ``evidence``, which reaches up to the given entry. A failure is only logged."""
        of_all, of_third_party, receipts = evidence
        # The last field marks where the padding begins.
        data = pack_bytes([self._cluster_id, index, term, [*of_all], [*of_third_party], receipts, None])
        try:
            if self._file is None:
                self._file = self._files.open(self.path, create=True)
                self._size = self._file.size() - len(with_checksum(b""))
            if len(data) > self._size:
                self._size = len(data) + SPARE_BYTES
            self._file.write(0, with_checksum(data.ljust(self._size, b"\0")))
        except OSError as error:
            _log.debug("cannot write %s: %s", self.path, error)

    def close(self) -> None:
        """Release the file's descriptor. A later ``save`` opens the file again."""
        file, self._file = self._file, None
        if file is not None:
            with suppress(OSError):
                file.close()


def whole_digest(machine: Machine) -> bytes:
    """Return one digest of all rows, timers, counters, sessions and stored answers."""
    counters = (
        machine.state.revision,
        machine.state.now_ns,
        machine.state.wall_ns,
        machine.state.timers.order,
        machine.state.user_commands,
    )
    parts = sum(machine.row_digests().values()), machine.sessions.digest(), machine.state.requests.digest, *counters
    return blake2b(b" ".join(b"%d" % part for part in parts), digest_size=16).digest()


def _differing(saved: Sequence[Sequence[Any]], now: Sequence[Sequence[Any]], column: int) -> list[str]:
    found = {one[0]: one[column] for one in now}
    return [one[0] for one in saved if found.get(one[0], one[column]) != one[column]]
