"""Gets a member past log entries that replay differently, if nothing of that difference lasts (SAFETY 99).

A reworded mail that was delivered long ago is the usual case. The log is replayed on a machine that no client, watch or
history sees. If its whole state matches the saved digest, that state becomes a snapshot, and the replica starts from there
as it would from a leader's. The snapshot appears atomically, so after a crash the next start either uses it or tries again.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import Final

import trio

from tauraft.core import Membership
from tauraft.errors import PluginMissing
from tauraft.node.edited_code.stopped_log import StoppedLog
from tauraft.node.evidence_file import SavedEvidence, whole_digest
from tauraft.server.replica import SnapshotMover
from tauraft.server.state_machine import Machine, Registry
from tauraft.storage.log_store import LogStore
from tauraft.storage.member_record import MemberRecord
from tauraft.util.logs import get_logger

_log: Final = get_logger("tauraft.plugins")


async def skip_passing_difference(
    registry: Registry, record: MemberRecord, mover: SnapshotMover, log: LogStore, saved: SavedEvidence
) -> None:
    """Store a snapshot beyond all entries that differ, or change nothing. Call this while the replica is closed."""

    async def rebuild() -> Machine | None:
        machine = Machine(registry)
        machine.membership = Membership(voters=frozenset(record.founders))
        stopped = StoppedLog(machine, log, saved)
        await stopped.load(mover, is_logged=False)
        if not log.first_index - 1 <= machine.applied_index < saved.of_all.entry:
            return None
        for _ in islice(stopped.replay(), saved.of_all.entry - machine.applied_index):
            await trio.lowlevel.checkpoint()
        return machine if whole_digest(machine) == saved.of_all.whole else None

    with suppress(PluginMissing):  # the replica reports the earlier difference
        machine = await rebuild()
        if machine is not None and machine.applied_index < log.last_index:
            # A start that is refused for a later entry must change nothing, so try those entries first.
            rest = StoppedLog(machine, log, saved)
            for _ in rest.replay():
                await trio.lowlevel.checkpoint()
            if rest.changed or rest.differing:
                return
            del machine, rest  # two states may not fit into memory
            machine = await rebuild()
        if machine is not None:
            await mover.take(machine, lambda: True)
            _log.warning(
                "%s: a handler of %s was edited or is not deterministic, but the replay gave exactly the earlier data "
                "at revision %d. The node continues from there. Watches cannot resume from before that revision, and "
                "the history may have a gap",
                mover.namespace,
                " or ".join(fsm.fsm_name for fsm in machine.receipts.third_party),
                machine.state.revision,
            )
