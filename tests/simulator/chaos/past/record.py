"""Keeps the run's own record of every row change, from which it computes the right answer to a query about the past.

The record takes each revision from the first state machine that applies it, and shares no code with the history.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import field
from functools import partial
from typing import Any, Final

from tauraft.fsm.packing import unpack_bytes
from tauraft.fsm.tables import ABSENT
from tauraft.records import dataclass
from tauraft.server.state_machine import Machine, RevisionChanges
from tauraft.util.names import SYSTEM

# The views whose keys and values are compared.
KV: Final = "tauraft_kv_kv"
ORDERS: Final = "simulator_shop_orders"
NOTES: Final = "simulator_shop_notes"
SUMS: Final = "simulator_tally_sums"

ADDED_BY_UPGRADE: Final = "simulator_tally_notes"


@dataclass(slots=True)
class Change:
    """What one revision did to one row. ``key`` and ``row`` are plain values, and a deleted ``row`` is None."""

    revision: int
    view: str
    key: Any
    row: Any = None
    at_us: int = 0
    causes: list[tuple[str | None, str | None]] = field(default_factory=list)  # each command, and its sender's label


class Record:
    """The changes of one cluster, oldest first. ``revision`` and ``at_us`` describe the newest applied revision."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.revision = self.at_us = 0
        self._revision_by_index = {0: 0}

    def follow(self, machine: Machine) -> None:
        machine.listeners.on_changes.append(partial(self._add, machine))

    def revision_at_index(self, index: int) -> int:
        return max(revision for applied, revision in self._revision_by_index.items() if applied <= index)

    def revision_at_time(self, at_us: int) -> int:
        """Return the revision of the last change that was made up to this time."""
        return max((change.revision for change in self.changes if change.at_us <= at_us), default=0)

    def between(self, after: int, up_to: int) -> list[Change]:
        return [change for change in self.changes if after < change.revision <= up_to]

    def state_at(self, revision: int) -> list[Change]:
        """Return the last change of each row that exists at ``revision``."""
        latest = {(change.view, change.key): change for change in self.between(0, revision)}
        return [change for change in latest.values() if change.row is not None]

    def _add(self, machine: Machine, frames: Sequence[RevisionChanges]) -> None:
        if frames[-1].revision <= self.revision:
            return
        self.revision, self.at_us = frames[-1].revision, frames[-1].wall_ns // 1_000
        self._revision_by_index[machine.applied_index] = self.revision
        found: dict[tuple[int, str, Any], Change] = {}
        for frame in frames:
            for name, key, _, row in frame.changes:
                if name.startswith(f"{SYSTEM}/"):
                    continue
                table, view = machine.tables[name], name.replace(".", "_").replace("/", "_")
                if table.is_declared:
                    key, row = table.key_codec.encode(key), row if row is ABSENT else table.row_codec.encode(row)
                place = frame.revision, view, _frozen(unpack_bytes(key))
                if view == ADDED_BY_UPGRADE and any(one[0] == f"{SYSTEM}/manifest" for one in frame.changes):
                    place, row = (frame.revision, view, None), ABSENT  # one change stands for the whole new table
                change = found.setdefault(place, Change(*place))
                change.row, change.at_us = None if row is ABSENT else _frozen(unpack_bytes(row)), frame.wall_ns // 1_000
                change.causes.append((frame.command or None, frame.sender and frame.sender.label))
        self.changes += found.values()


def _frozen(value: Any) -> Any:
    if isinstance(value, Mapping):
        value = list(value.items())
    return tuple(map(_frozen, value)) if isinstance(value, list | tuple) else value
