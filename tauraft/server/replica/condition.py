"""Decides whether a replica may serve, save its state or lead, given the troubles that it has.

Troubles combine, so they are flags. ``availability`` collects them from the parts that detect and repair them, and
decides which of them suspend the replica.
"""

from __future__ import annotations

from enum import Flag, auto
from functools import cache
from typing import Final

from tauraft.records import dataclass
from tauraft.server.state_machine import Machine


class Trouble(Flag):
    NONE = 0
    DISK_FULL = auto()  # the log cannot grow (SAFETY 32)
    SPLIT = auto()  # the replicas' states differ, and no majority agrees
    PLUGIN_MISSING = auto()  # nothing is applied any more (SAFETY 27)
    RESYNCING = auto()  # the replica waits for the leader's state, because its own is wrong
    LOADING = auto()  # the state is a large snapshot on disk, whose rows are not in memory yet
    RESULTS_DIFFER = auto()  # an entry had other effects than in its first run (SAFETY 99)
    REPLAYING = auto()  # committed entries of the replay are left, which may still show that the state is wrong
    TAIL_UNAPPLIED = auto()  # the log still has entries of the replay, whether they are committed or not
    STAGED_ROWS_MISSING = auto()  # other replicas may have a migration's tables that this one lacks (SAFETY 94)
    WITHIN_ENTRY = auto()  # an error, such as a lack of memory, may have left an entry half applied
    DISSOLVED = auto()  # the cluster has dissolved into another one

    def when(self, holds: object) -> Trouble:
        return self if holds else Trouble.NONE


_SNAPSHOT_REFUSALS: Final = {
    Trouble.REPLAYING: "this member takes no snapshot while it checks the replay of its log; try again",
    Trouble.STAGED_ROWS_MISSING: "this member takes no snapshot until a migration has been abandoned; try again",
    Trouble.RESULTS_DIFFER: "this member takes no snapshot until it has fetched the leader's state; try again",
}


@dataclass(frozen=True, slots=True)
class Condition:
    """What a replica may do. Saving makes wrong rows permanent, whereas the next replay could still correct them."""

    has_trusted_rows: bool  # the rows that it has may be read, even while it is suspended
    serves_stale: bool  # it answers stale reads itself, even while it relays other requests
    may_lead: bool
    snapshot_refusal: str  # why not even a snapshot that is due or requested may be taken, or ""
    is_in_doubt: bool  # the state is incomplete, or may yet turn out to be wrong
    has_differed: bool
    is_whole: bool  # the state of the stopped replica may be written
    may_save: bool  # a close may take a last snapshot
    may_save_digests: bool
    may_back_up: bool
    may_drop_old_versions: bool  # snapshots may replace the entries of a plugin's old version (SAFETY 62)


@cache
def condition_of(troubles: Trouble) -> Condition:
    """Return what a replica with these troubles may do."""
    wrong = troubles & (Trouble.SPLIT | Trouble.RESULTS_DIFFER)
    differed = troubles & Trouble.RESULTS_DIFFER
    replacing = troubles & (Trouble.RESYNCING | Trouble.LOADING)
    doubt = replacing | troubles & (Trouble.SPLIT | Trouble.REPLAYING | Trouble.STAGED_ROWS_MISSING)
    stopped, torn = troubles & Trouble.PLUGIN_MISSING, troubles & Trouble.WITHIN_ENTRY
    return Condition(
        has_trusted_rows=not wrong,
        serves_stale=not (wrong or stopped or Trouble.LOADING in troubles),
        may_lead=not (stopped or replacing),
        snapshot_refusal=next((text for trouble, text in _SNAPSHOT_REFUSALS.items() if trouble in troubles), ""),
        is_in_doubt=bool(doubt),
        has_differed=bool(differed),
        is_whole=not (doubt or stopped or torn),
        may_save=not (doubt or differed),
        may_save_digests=not (doubt or differed or torn),
        may_back_up=not (doubt or stopped or torn or Trouble.DISSOLVED in troubles),
        may_drop_old_versions=not (doubt or stopped or Trouble.TAIL_UNAPPLIED in troubles),
    )


def troubles_of_state(machine: Machine) -> Trouble:
    """Return the troubles that the state itself shows, whether or not a replica runs it."""
    return (
        Trouble.RESULTS_DIFFER.when(machine.receipts.difference)
        | Trouble.STAGED_ROWS_MISSING.when(machine.conversion.lacks_rows)
        | Trouble.WITHIN_ENTRY.when(machine.may_be_within_entry)
        | Trouble.DISSOLVED.when(machine.state.ending)
    )
