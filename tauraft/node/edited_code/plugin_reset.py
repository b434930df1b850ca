"""Deletes one plugin's data on a cluster of one member, so that its author can go on after an edit.

``tauraft reset-plugin`` only records a *request*. The node carries it out at its next start, because only the author's
program has the code of the other plugins. It rebuilds the state, retires the plugin, allows it to be activated again,
and stores the result as a snapshot beyond the end of the log. That snapshot appears atomically. The request is deleted
last, and repeating it changes nothing.

From level 8 on, the log has the effects of the plugin's commands, so a stand-in for the plugin gives the exact state. Older
entries are replayed with a stand-in or the edited code, and the result is checked (docs/internals/plugin-reset.md).
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from tauraft.config import ClusterOptions
from tauraft.core import Entry, EntryKind, Membership
from tauraft.errors import DataDirectoryError, InvalidArgument, PluginMissing
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.packing import unpack_bytes
from tauraft.node.edited_code.stopped_log import StoppedLog, continues_from, membership_after
from tauraft.node.evidence_file import EvidenceFile, SavedEvidence
from tauraft.node.failures import command_line
from tauraft.node.formation_records import open_log
from tauraft.protocol.system import Activate, Resume, Retire
from tauraft.server.replica import SnapshotMover, entries_after
from tauraft.server.state_machine import (
    Batch,
    LenientRegistry,
    Machine,
    Registry,
    decode_batch,
    read_header,
)
from tauraft.storage.data_dir import NamespacePaths
from tauraft.storage.file_system import FileSystem, read_whole, remove_tree, write_atomically
from tauraft.storage.log_store import LogStore
from tauraft.storage.member_record import MemberRecord
from tauraft.storage.snapshot_store import Manifest, SnapshotCorrupt, SnapshotStore
from tauraft.util.logs import get_logger
from tauraft.util.names import SYSTEM, is_bundled

if TYPE_CHECKING:
    from tauraft.node.host_interface import NamespaceHost

REQUEST: Final = "reset-plugins"  # a file with one plugin's name on each line
LAST_STATE: Final = "last-state"  # a folder in which releases up to 0.11.0 could leave a snapshot when they closed
MAX_READ_BYTES: Final = 4 << 20
_log: Final = get_logger("tauraft.plugins")


class _Inexact(Exception):
    """A replay without the original code has given other results than the node had."""


def with_advice(missing: PluginMissing, registry: Registry, namespace: str, data_dir: str) -> PluginMissing:
    """Name the reset in a refusal, if the refusal is about a third-party plugin that this process has."""
    installed = {name for name, _, _ in registry.supported() if not is_bundled(name)}
    name = next((word for word in re.findall(r"\w+(?:\.\w+)+", str(missing)) if word in installed), None)
    if name is None:
        return missing
    command = command_line(namespace, data_dir, "reset-plugin", name)
    return PluginMissing(
        f"{missing}.\nIf you are developing {name}, you can delete its data and keep all other data with `{command}`",
        package=missing.package,
    )


class PluginReset:
    """Requests and carries out resets in one member's folder. The caller holds the data directory's lock."""

    def __init__(
        self,
        node: NamespaceHost,
        options: ClusterOptions,
        files: FileSystem,
        paths: NamespacePaths,
        record: MemberRecord,
    ) -> None:
        self._node, self._namespace, self._record = node, options.namespace, record
        self._files, self._folder, self._snapshots = files, paths.path, paths.snapshots
        self._open_log = partial(open_log, node.hook_calls, options, files, paths, must_exist=True)
        self._request, self._last_state = f"{paths.path}/{REQUEST}", f"{paths.path}/{LAST_STATE}"

    def request(self, name: str) -> None:
        """Record that the next start must reset the plugin, or raise and change nothing. This runs no plugin's code."""
        if is_bundled(name):
            raise InvalidArgument(f"{name} comes with tauraft and cannot be reset; nothing was done", option="name")
        with closing(self._open_log()) as log:
            log.open()
            _, newest = self._newest(log, [self._snapshots])
            self._must_be_alone(log, newest)
            known = sorted(one for one in _activated(log, newest) if not is_bundled(one))
        if name not in known:
            raise InvalidArgument(
                f"this cluster has no plugin named {name}; nothing was done. Its plugins are: {', '.join(known) or 'none'}",
                option="name",
            )
        write_atomically(self._files, self._request, "\n".join(sorted({name, *self._requested()})).encode())

    async def rescue_last_state(self) -> None:
        """Make the last state a snapshot, if callers saw exactly that state and a replay would give another one.

        Up to 0.6.0, a clean close kept only the last state. A replay that works is preferred, as it rebuilds the history.
        A last state that a snapshot covers is deleted.
        """
        if not self._files.exists(self._last_state):
            return
        registry = self._node.registry
        with closing(self._open_log()) as log, suppress(PluginMissing, SnapshotCorrupt):
            is_tail_suspect = log.open().is_tail_suspect
            saved = EvidenceFile(self._files, self._folder, self._record.cluster_id).load(log)
            if is_tail_suspect or saved.of_all.entry != log.last_index:
                return
            directory, last = self._newest(log, [self._snapshots, self._last_state])
            if directory == self._snapshots:
                remove_tree(self._files, self._last_state)
            if last is None or directory != self._last_state or last.meta.index != log.last_index:
                return
            _, newest = self._newest(log, [self._snapshots])
            stopped = await self._load(registry, log, saved, self._snapshots, newest)
            for _ in stopped.replay(uses_logged_receipts=False):
                await trio.lowlevel.checkpoint()
            if stopped.differing or stopped.machine.state.revision != read_header(last.extra).revision:
                stopped = await self._load(registry, log, saved, directory, last)
                await self._mover_of(self._store_in(self._snapshots)).take(stopped.machine, lambda: True)

    async def carry_out(self) -> None:
        """Reset the requested plugins, if there are any. Call this before the replica is opened.

        Raises ``PluginMissing`` if another plugin cannot run, and keeps the request. If the reset itself is refused,
        the request is dropped, so that the node can start again with the earlier code.
        """
        names = self._requested()
        if not names:
            return
        listed = ", ".join(names)
        with closing(self._open_log()) as log:
            if log.open().is_tail_suspect:
                return  # ``open_replica`` reports the damage, which a snapshot would hide
            try:
                machine, is_checked = await self._rebuild(log, names)
            except DataDirectoryError:
                self._drop_request()
                raise
            except _Inexact as inexact:
                self._drop_request()
                raise DataDirectoryError(
                    f"{listed} was not reset, and nothing has changed: replaying the log {inexact}. "
                    "Undo the edit, run the node until `tauraft status` says that plugins may be edited, and then repeat "
                    "the edit and the reset",
                    path=self._folder,
                ) from None
        commands = [command for name in names for command in (Retire(name), Resume(name))]
        items = [(0, 0, 0, 0, encode_message(command)) for command in commands]
        data = Batch(
            machine.state.now_ns, machine.state.wall_ns, self._record.me.peer_id, items, skips_timers=True
        ).encode()
        machine.apply(Entry(machine.applied_index + 1, machine.applied_term, EntryKind.BATCH, data))
        await self._mover_of(self._store_in(self._snapshots)).take(machine, lambda: True)
        remove_tree(self._files, self._last_state)
        self._drop_request()
        doubt = (
            ". Its last commands or its migration ran again without their earlier code. Check what they wrote to other "
            "plugins, and the writes that followed them"
        )
        _log.warning(
            "%s: the data of %s was deleted, as requested%s", self._namespace, listed, "" if is_checked else doubt
        )

    async def _rebuild(self, log: LogStore, names: Collection[str]) -> tuple[Machine, bool]:
        """Return the state at the end of the log, and whether the other plugins' rows are known to be right."""
        directory, newest = self._newest(log, [self._snapshots, self._last_state])
        self._must_be_alone(log, newest)
        saved = EvidenceFile(self._files, self._folder, self._record.cluster_id).load(log)

        async def replay(lenient: LenientRegistry) -> tuple[Machine, bool]:
            stopped = await self._load(lenient, log, saved, directory, newest)
            machine, stopped.dropped = stopped.machine, names
            machine.manifest.entries_after = partial(_read_after, log)  # to name an edit of another plugin
            if machine.state.successor is None and machine.state.paused in names:
                machine.activation.abandon_migration(machine.state.paused)  # a stand-in cannot continue it
            for _ in stopped.replay(has_other_code=lambda: lenient.decoded > 0):
                _must_be_exact(stopped, lenient)
                await trio.lowlevel.checkpoint()
            if machine.conversion.lacks_rows:
                machine.activation.abandon_migration(machine.state.paused)
            return machine, not stopped.unchecked_from

        unchecked, with_stand_in = None, ""
        try:
            unchecked, is_checked = await replay(LenientRegistry(self._node.registry, names, runs_edited=False))
            if is_checked:
                return unchecked, True
        except _Inexact as inexact:
            with_stand_in = str(inexact)
        try:
            return await replay(LenientRegistry(self._node.registry, names, runs_edited=True))
        except _Inexact as inexact:
            with_edit = str(inexact)
        except (PluginMissing, SnapshotCorrupt) as error:
            with_edit = f"fails ({error})"
        if unchecked is None:
            raise _Inexact(f"with the installed code {with_edit}. Leaving out {', '.join(names)} {with_stand_in}")
        return unchecked, False

    async def _load(
        self, registry: Registry, log: LogStore, saved: SavedEvidence, directory: str, newest: Manifest | None
    ) -> StoppedLog:
        """Load the snapshot that ``_newest`` has found into a new machine."""
        stopped = StoppedLog(Machine(registry), log, saved)
        if newest is None:
            stopped.machine.membership = Membership(voters=frozenset(self._record.founders))
        elif await stopped.load(self._mover_of(self._store_in(directory)), at_least=newest.meta.index) is None:
            raise SnapshotCorrupt(f"the newest snapshot in {directory} has changed while it was read")
        return stopped

    def _newest(self, log: LogStore, directories: list[str]) -> tuple[str, Manifest | None]:
        """Return the newest intact snapshot from which ``log`` continues, with its directory."""
        found: list[tuple[str, Manifest]] = []
        for directory in filter(self._files.exists, directories):
            reader = self._store_in(directory).newest(log.first_index - 1)
            if reader is not None:
                with closing(reader):
                    if directory == self._snapshots or continues_from(log, reader.meta.index, reader.meta.term):
                        found.append((directory, reader.manifest))
        if not found and log.first_index > 1:
            raise DataDirectoryError(
                f"{self._snapshots} has no intact snapshot that covers the start of the log; nothing was done",
                path=self._folder,
            )
        return max(found, key=lambda one: one[1].meta.index, default=("", None))

    def _must_be_alone(self, log: LogStore, newest: Manifest | None) -> None:
        """Raise ``DataDirectoryError`` unless this member is the only one at the end of the log."""
        membership = Membership(voters=frozenset(self._record.founders)) if newest is None else newest.meta.membership
        # The last change may be uncommitted, so the membership before it counts too, unless other entries follow.
        before = membership
        for entry in _entries_after(log, newest):
            before, membership = membership, membership_after(membership, entry)
        if (members := before.all_members() | membership.all_members()) != {self._record.me}:
            raise DataDirectoryError(
                f"a plugin can be reset only on a cluster of one member, and this cluster has {len(members)}; nothing "
                "was done. Make the change in a new version of the plugin, or use `tauraft retire-plugin`",
                path=self._folder,
            )

    def _store_in(self, directory: str) -> SnapshotStore:
        return SnapshotStore(directory, files=self._files, secret=self._node.snapshot_secret)

    def _mover_of(self, store: SnapshotStore) -> SnapshotMover:
        return SnapshotMover(store, self._node.clock, self._node.run_in_thread, self._namespace)

    def _requested(self) -> list[str]:
        return read_whole(self._files, self._request).decode().split() if self._files.exists(self._request) else []

    def _drop_request(self) -> None:
        self._files.unlink(self._request)
        self._files.sync_directory(self._folder)  # otherwise a power cut could bring it back, and delete new rows


def _must_be_exact(stopped: StoppedLog, lenient: LenientRegistry) -> None:
    if stopped.lost:
        raise _Inexact("would lose the writes of a later session")
    if lenient.runs_edited and lenient.unreadable:
        raise _Inexact("meets a command that the edited code cannot read")
    if stopped.changed:
        raise _Inexact(f"would change {stopped.changed}")
    if stopped.differing:
        raise _Inexact(f"would change the rows of {', '.join(stopped.differing)}")


def _entries_after(log: LogStore, snapshot: Manifest | None) -> Iterator[Entry]:
    if snapshot is None or continues_from(log, snapshot.meta.index, snapshot.meta.term):
        yield from entries_after(log, 0 if snapshot is None else snapshot.meta.index)


def _read_after(log: LogStore, index: int) -> Sequence[Entry]:
    return log.read(index + 1, log.last_index + 1, MAX_READ_BYTES) if index < log.last_index else ()


def _activated(log: LogStore, snapshot: Manifest | None) -> set[str]:
    """Return the names of the plugins that are active in ``snapshot``, or that a later entry activates."""
    names = set() if snapshot is None else {name for name, *_ in read_header(snapshot.extra).active}
    for entry in _entries_after(log, snapshot):
        for session, _, _, _, payload, *_ in decode_batch(entry.data).items if entry.kind is EntryKind.BATCH else ():
            if not session and names_of(payload) == (SYSTEM, Activate.tag):
                names.add(unpack_bytes(payload)[2]["fsm_name"])
    return names
