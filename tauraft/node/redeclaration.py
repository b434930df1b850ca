"""Lets the sole member of a cluster start with a plugin whose declarations were edited (SAFETY 100).

The node tries this when its snapshot has been refused. ``machine.redeclaring`` decides whether the edit is safe. The
result is a snapshot beyond the end of the log, which appears atomically, so a crash leaves either declaration.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from typing import Final

from tauraft.config import ClusterOptions
from tauraft.errors import PluginMissing
from tauraft.fsm.compatibility import Incompatible
from tauraft.logs import get_logger
from tauraft.machine import EditedRegistry, Machine, Registry, redeclare
from tauraft.replica import SnapshotMover
from tauraft.storage.log_store import LogStore
from tauraft.storage.snapshot_store import SnapshotCorrupt

_log: Final = get_logger("tauraft.plugins")


async def accept_edits(
    refusal: PluginMissing,
    options: ClusterOptions,
    registry: Registry,
    mover: SnapshotMover,
    open_log: Callable[[], LogStore],
) -> None:
    """Store the installed declarations, or raise ``refusal`` with the reason why they cannot be accepted."""

    def refused(reason: object) -> PluginMissing:
        text = f"{refusal}. A cluster of one member accepts many edits without a new version, but {reason}"
        return PluginMissing(text, package=refusal.package)

    with closing(open_log()) as log:
        recovered = log.open()
    machine = Machine(EditedRegistry(registry))
    try:
        await mover.read_ahead(machine, is_logged=False)
        meta = mover.restore_newest(machine, recovered.first_index - 1)
        if meta is None or mover.missing is not None or recovered.is_tail_suspect:
            raise refusal
        if len(meta.membership.all_members()) > 1 or (options.expect or 1) > 1 or options.peers or options.disposable:
            raise refused("this one has or expects other members")
        names = redeclare(machine)
        if recovered.last_index > meta.index:
            raise refused("only after a clean close. Undo the edit, start and close the node once, and repeat the edit")
        machine.skip(meta.index + 1, meta.term)
        await mover.take(machine, lambda: True)
    except Incompatible as reason:
        raise refused(reason) from None
    except SnapshotCorrupt:
        raise refused("this edit would drop or change stored rows") from None
    _log.warning(
        "%s: the edited declarations of %s were accepted, and all rows were kept. A cluster of several members would "
        "need a new version for this edit",
        options.namespace,
        ", ".join(names),
    )
