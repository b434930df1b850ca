"""Lets the sole member of a cluster start with a plugin whose declarations were edited (SAFETY 100).

``server.state_machine.replay.redeclaring`` decides whether the edit is safe. After a kill, the log has a *tail* of
entries after the newest snapshot. If no third-party code has a part in them, they are applied first, which gives the
state of a clean close.

The result is a snapshot beyond the end of the log, which appears atomically, so a crash leaves either declaration.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from typing import Final

import trio

from tauraft.config import ClusterOptions
from tauraft.core import EntryKind, SnapshotMeta
from tauraft.errors import PluginMissing
from tauraft.fsm.declarations.compatibility import Incompatible
from tauraft.node.evidence_file import EvidenceFile, SavedEvidence
from tauraft.node.replay.recent_changes import RecentChanges
from tauraft.node.replay.stopped_log import StoppedLog, commands_in, continues_from
from tauraft.server.replica import ReplicaConfig, SnapshotMover, entries_after, make_recorder
from tauraft.server.state_machine import (
    EditedRegistry,
    Machine,
    decode_batch,
    has_unnoticed_edits,
    levels,
    receipts_in,
    redeclare,
)
from tauraft.storage.file_system import FileSystem
from tauraft.storage.log_store import LogStore
from tauraft.storage.member_record import MemberRecord
from tauraft.storage.snapshot_store import SnapshotCorrupt
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

_log: Final = get_logger("tauraft.plugins")


async def accept_edits(
    options: ClusterOptions,
    parts: ReplicaConfig,
    record: MemberRecord,
    mover: SnapshotMover,
    open_log: Callable[[], LogStore],
    files: FileSystem,
    folder: str,
) -> None:
    """Store the installed declarations, if they were edited and may be. Call this before the replica is opened.

    Raises ``PluginMissing`` for an edit that is not safe. Where no edit may be accepted, the replica refuses it.
    """
    # The starting caller already logs why it is waiting. If nothing was edited, the replica uses this state.
    found = await mover.read_ahead(Machine(parts.registry), is_logged=False)
    if found is None or len(found.meta.membership.all_members()) > 1:
        return
    if (options.expect or 1) > 1 or options.peers or options.disposable:
        return
    if (is_loadable := found.missing is None) and not has_unnoticed_edits(found.state()):
        return
    newest = found.meta
    del found
    with closing(open_log()) as log, ExitStack() as stack:
        recovered = log.open()
        saved, has_tail = EvidenceFile(files, folder, record.cluster_id).load(log), log.last_index > newest.index
        if recovered.is_tail_suspect or (has_tail and not _was_free_of_plugins(log, newest, record, saved)):
            return
        mover.drop_read_ahead()
        machine = Machine(EditedRegistry(parts.registry))
        changes = RecentChanges(files, folder, record.cluster_id, machine)
        stopped, loaded = StoppedLog(machine, log, saved), None
        try:
            with suppress(PluginMissing):  # the replica reports this
                loaded = await stopped.load(mover, is_logged=False)
            if loaded != newest:
                return
            if has_tail:  # the replica will not apply these entries, so their history and changes are recorded here
                changes.load()
                history = stack.enter_context(closing(make_recorder(machine, mover, record, parts)))
                await history.open()
                if not await _applies_as_before(stopped) or not (names := redeclare(machine)):
                    return
                await history.flush(durable=True)
                with suppress(OSError):  # only the reach of watches depends on the file
                    await mover.run_in_worker(changes.saver(machine.revision, through=machine.revision))
            elif not (names := redeclare(machine)):
                return
            machine.skip(machine.applied_index + 1, machine.applied_term)
            await mover.take(machine, lambda: True)
        except (Incompatible, SnapshotCorrupt) as reason:
            if has_tail and is_loadable:
                return  # the replica can run this state, and checks its replay
            raise PluginMissing(
                f"a plugin was edited in a way that would lose or misread data: {reason}. Undo that edit and start "
                "again, or make it in a new version of the plugin",
                misreads_data=True,
            ) from None
    _log.warning(
        "%s: the edited declarations of %s were accepted, and all rows were kept. A cluster of several members would "
        "need a new version for this edit",
        options.namespace,
        ", ".join(names),
    )


def _was_free_of_plugins(log: LogStore, snapshot: SnapshotMeta, record: MemberRecord, saved: SavedEvidence) -> bool:
    """Return whether this member alone decides the entries after ``snapshot``, and they involved no third-party code."""
    if snapshot.membership.voters != {record.me} or not continues_from(log, snapshot.index, snapshot.term):
        return False
    receipts = [*receipts_in(entries_after(log, snapshot.index)), *saved.receipts]
    if any(plugins for index, _, plugins, *_ in receipts if index > snapshot.index):
        return False
    for entry in entries_after(log, snapshot.index):
        if entry.kind is EntryKind.CONFIG:
            return False
        # A command that was postponed or refused has run no code, but edited declarations could read it differently.
        for _, _, _, _, payload, *_ in decode_batch(entry.data).items if entry.kind is EntryKind.BATCH else ():
            if not all(is_bundled(plugin) for plugin, _ in commands_in(payload)):
                return False
    return True


async def _applies_as_before(stopped: StoppedLog) -> bool:
    """Apply the tail, and return whether it had its original results and ran no third-party code."""
    machine = stopped.machine
    if machine.level < levels.LOGS_RECEIPTS:
        return False
    ran: list[str] = []
    machine.receipts.on_made = lambda receipt: ran.extend(receipt[2])
    stopped.dropped = [fsm.fsm_name for fsm in machine.receipts.third_party]
    try:
        for _ in stopped.replay():
            if ran or stopped.changed or stopped.differing:
                return False
            await trio.lowlevel.checkpoint()
    except PluginMissing:
        return False
    return True
