"""Tells whether the cluster that a recovery would replace still runs, by watching its sign of life (SAFETY 85).

This module only reads the storage. ``resuming`` refuses to start the recovered member if it finds a sign.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import trio

from tauraft.node.backups.catalog import Sign
from tauraft.node.backups.folder import POLL_S
from tauraft.node.backups.storage import BackupStorage, StorageProblem, read_sign
from tauraft.node.backups.writer import SIGN_EVERY_S
from tauraft.node.formation_records import LogEnd

WATCH_S: Final = SIGN_EVERY_S + 2  # the writer's own requests lengthen its interval


async def find_sign_of_life(storage: BackupStorage, own: LogEnd) -> Sign | None:
    """Return a new sign of life that may come from the leader of the old cluster, or None after ``WATCH_S``.

    ``own`` names that cluster, and says how much of its log the recovered member had. A storage that fails shows no sign,
    because an outage must not prevent a recovery.
    """
    try:
        first = await read_sign(storage)
    except StorageProblem:
        return None
    if first is None or not _is_worth_watching(Sign.decode(first), own):
        return None
    until_s = trio.current_time() + WATCH_S
    while trio.current_time() < until_s:
        await trio.sleep(POLL_S)
        with suppress(StorageProblem):
            encoded = await read_sign(storage)
            if encoded != first and _may_lead(sign := Sign.decode(encoded), own):
                return sign
    return None


def _is_worth_watching(sign: Sign, own: LogEnd) -> bool:
    # A sign without a cluster id is damaged, or is being written at this moment.
    return sign.cluster_id in ("", own.cluster_id) and not sign.is_stopped


def _may_lead(sign: Sign, own: LogEnd) -> bool:
    """Return whether the author of ``sign`` may be the leader. Survivors without a leader also sign."""
    is_behind = bool(sign.peer_id) and (sign.term, sign.index) < (own.term, own.index)  # 0.5.0 writes none of these
    return sign.cluster_id == own.cluster_id and not (sign.is_stopped or sign.is_leaderless or is_behind)
