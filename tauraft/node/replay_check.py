"""Detects that a plugin's handlers were edited although the plugin's version stayed the same.

A node rebuilds its state at each start by running the log after its last snapshot. With edited handlers, the replay can
give different results from those that callers received. So the node keeps a digest of each plugin's rows in a small
file, together with the log index at which it was taken, and compares the digests when the next start reaches that
index.

A difference is reported but does not stop the node, because a non-deterministic handler would otherwise keep the node
from ever starting again. The file is only a diagnostic: it is not synced, and one that is missing or damaged is
ignored.

After a difference, the file is left as it is, because it describes the rows that callers saw. Every start then reports
the difference again, until the handler is restored or a snapshot covers that log index.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable
from contextlib import closing
from typing import Final

import trio

from tauraft.fsm.codec import compile_codec
from tauraft.logs import get_logger
from tauraft.machine import Machine
from tauraft.names import SYSTEM, is_bundled
from tauraft.records import dataclass
from tauraft.replica import Replica
from tauraft.storage.file_system import FileSystem, read_checked, with_checksum

FILE: Final = "plugin-digests"
SAVE_EVERY_S: Final = 1.0  # the minimum time between two saves; nothing is saved while no row changes
_log = get_logger("tauraft.plugins")


@dataclass(frozen=True, slots=True)
class SavedDigests:
    """The digest of each plugin's rows after the log entry ``index``."""

    cluster_id: bytes
    index: int
    digests: tuple[tuple[str, bytes], ...]


def load_digests(files: FileSystem, directory: str, cluster_id: bytes) -> SavedDigests:
    """Return the digests that the previous run has saved. They are empty if the file is unusable."""
    nothing = SavedDigests(cluster_id, 0, ())
    try:
        saved: SavedDigests = compile_codec(SavedDigests).decode(read_checked(files, posixpath.join(directory, FILE)))
    except (OSError, ValueError):
        return nothing
    return saved if saved.cluster_id == cluster_id else nothing


def differing_plugins(machine: Machine, saved: SavedDigests) -> list[str]:
    """Return the plugins whose rows differ from the saved digests. Call this at the log entry ``saved.index``."""
    now = dict(_digests_of(machine))
    return [name for name, digest in saved.digests if now.get(name, digest) != digest]


def _digests_of(machine: Machine) -> tuple[tuple[str, bytes], ...]:
    return tuple([(name, total.to_bytes(24, "big")) for name, total in machine.row_digests().items() if name != SYSTEM])


class ReplayCheck:
    """Checks that replaying the log after a restart gives each plugin the same rows as before.

    It compares digests of the rows with those that the previous run saved. Create it before the replica applies any
    entry.
    """

    def __init__(self, replica: Replica, files: FileSystem, directory: str, advice: Callable[[str], str]) -> None:
        """Set up the check. ``advice`` returns the sentence that says how to reset a plugin."""
        self._advice = advice
        self.differing: list[str] = []
        self._replica, self._machine = replica, replica.machine
        self._files, self._path = files, posixpath.join(directory, FILE)
        self._saved = load_digests(files, directory, replica.cluster_id)
        self.has_differed = False
        self._machine.watched_index, self._machine.on_watched_index = self._saved.index, self._compare

    async def run(self) -> None:
        """Save digests of the plugins' rows periodically, and once more when this task is cancelled."""
        try:
            while True:
                applied = trio.Event()
                self._replica.when_applied(self._machine.applied_index + 1, applied.set)
                await applied.wait()
                await trio.sleep(SAVE_EVERY_S)
                self._save(only_if_changed=True)
        finally:
            self._save(only_if_changed=False)

    def _compare(self) -> None:
        differing = self.differing = differing_plugins(self._machine, self._saved)
        # Report the bundled plugins only if no other plugin differs. A third-party plugin that uses more or fewer
        # revisions also shifts the tokens in the bundled plugins' rows.
        for name in [name for name in differing if not is_bundled(name)] or differing:
            can_reset = len(self._machine.membership.all_members()) == 1 and not is_bundled(name)
            warning = (
                f"replaying the log gave {name} different rows than it had when this node last ran (at log entry "
                f"{self._saved.index}). A handler was edited without a new version, or is not deterministic. To keep "
                "the earlier results, stop the node before its next snapshot, restore the handler, and make the "
                f"change in a class with a higher version. {f'{self._advice(name)}. ' if can_reset else ''}"
                f"To accept the new rows, stop the node and delete {self._path}"
            )
            self.has_differed = self._replica.old_versions.has_replay_differed = True
            self._machine.warnings.append(warning)
            _log.error("%s: %s", self._replica.namespace, warning)

    def _save(self, *, only_if_changed: bool) -> None:
        if self.has_differed:
            return
        machine = self._machine
        # Do not save after an entry has run out of memory halfway, which leaves its scope open and its rows half
        # changed.
        if machine.applied_index <= self._saved.index or machine.tables.in_scope or self._replica.applying.is_in_doubt:
            return
        digests = _digests_of(machine)
        if only_if_changed and digests == self._saved.digests:
            return
        self._saved = SavedDigests(self._replica.cluster_id, machine.applied_index, digests)
        data = with_checksum(compile_codec(SavedDigests).encode(self._saved))
        try:
            with closing(self._files.open(self._path, create=True)) as file:
                file.write(0, data)
                file.truncate(len(data))
        except OSError as error:
            _log.debug("cannot write %s: %s", self._path, error)
