"""Tells whether the cluster of a stopped member still runs, by watching its sign of life (SAFETY 85).

This module only reads the storage. `tauraft recover` refuses if it finds a sign.
"""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from typing import Final

import trio

from tauraft.node.backups.catalog import Sign
from tauraft.node.backups.folder import POLL_S
from tauraft.node.backups.storage import BackupStorage, StorageProblem, read_sign
from tauraft.node.backups.writer import SIGN_EVERY_S
from tauraft.node.formation_records import LogEnd
from tauraft.util.logs import get_logger

WATCH_S: Final = SIGN_EVERY_S + 2  # the writer's own requests lengthen its interval
_log: Final = get_logger("tauraft.progress")  # the command line prints these lines


async def find_sign_of_life(storage: BackupStorage, own: LogEnd, key_names: Collection[str]) -> Sign | None:
    """Return a new sign of life that may come from the leader of this member's cluster, or None after ``WATCH_S``.

    ``own`` is the end of the member's log. ``key_names`` names the keys with which it will run, and is empty if those
    are unknown. A storage that fails shows no sign, because an outage must not prevent a recovery.
    """
    try:
        first = await read_sign(storage)
    except StorageProblem:
        return None
    if first is None or not _is_worth_watching(Sign.decode(first), own, key_names):
        return None
    _log.info("watching %s for %g s, to make sure that the old cluster has stopped", storage.url, WATCH_S)
    until_s = trio.current_time() + WATCH_S
    while trio.current_time() < until_s:
        await trio.sleep(POLL_S)
        with suppress(StorageProblem):
            encoded = await read_sign(storage)
            if encoded != first and _may_lead(sign := Sign.decode(encoded), own):
                return sign
    return None


def _is_worth_watching(sign: Sign, own: LogEnd, key_names: Collection[str]) -> bool:
    if key_names and sign.key_names and set(sign.key_names).isdisjoint(key_names):
        return False  # a cluster with none of the folder's keys replaces nobody
    # A sign without a cluster id is damaged, or is being written at this moment.
    return sign.cluster_id in ("", own.cluster_id) and not sign.is_stopped


def _may_lead(sign: Sign, own: LogEnd) -> bool:
    """Return whether the author of ``sign`` may be the leader. Survivors without a leader also sign."""
    is_behind = bool(sign.peer_id) and (sign.term, sign.index) < (own.term, own.index)  # 0.5.0 writes none of these
    return sign.cluster_id == own.cluster_id and not sign.is_stopped and not is_behind
