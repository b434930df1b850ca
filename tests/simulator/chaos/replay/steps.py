"""Applies one log entry to a machine, and describes its result in plain values that can be compared and stored.

Rows are described by their encoded bytes, because ``==`` confuses 0.0 with -0.0, and NaN is not equal to itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from tauraft.core import Entry, EntryKind
from tauraft.errors import InvalidCommand
from tauraft.fsm.tables import ABSENT
from tauraft.server.state_machine import Machine, Registry, RevisionChanges, decode_batch

DOUBTFUL: Final = "doubtful"


class Differs(AssertionError):
    """Two machines got different results from the same log."""


class Step(NamedTuple):
    """The result of one log entry.

    ``answers`` holds (session, sequence, kind, data). ``changes`` holds what watchers see, as (first revision, last
    revision, session, table, key, old row, new row). ``checksums`` is None if no checkpoint was taken at this entry.
    It is ``DOUBTFUL`` for a checkpoint that replicas do not compare, as happens below cluster level 4.
    """

    revision: int
    answers: Sequence[Any]
    events: Sequence[Any]
    changes: Sequence[Any]
    checksums: Any


def apply(machine: Machine, entry: Entry) -> Step:
    if entry.kind is not EntryKind.BATCH:
        machine.skip(entry.index, entry.term)
        return Step(machine.state.revision, [], [], [], None)
    frames: list[RevisionChanges] = []
    machine.listeners.on_changes = [frames.extend]
    before = machine.tables._tables  # an upgrade or a retirement replaces this dict, and may remove tables
    outcomes, events = machine.apply(entry)
    changes = []
    for frame in frames:
        for name, key, old, new in frame.changes:
            table = machine.tables.find(name)
            if table is not None and table is before.get(name):
                encode = table.row_codec.encode_accepted
                row = [None if one is ABSENT else encode(one) for one in (old, new)]
                encoded_key = table.key_codec.encode_accepted(key)
            else:  # the entry has changed the table's types, so neither codec fits all of its rows
                encoded_key, row = b"", [b"" if one is not ABSENT else None for one in (old, new)]
            changes.append((frame.first, frame.revision, frame.session, name, encoded_key, *row))
    return Step(
        machine.state.revision,
        list(outcomes),
        [(event.kind, event.session, event.nonce, event.serial) for event in events],
        changes,
        machine.answers.checkpoints.parts(entry.index) or (machine.answers.checkpoints.get(entry.index) and DOUBTFUL),
    )


def must_agree(expected: Step, found: Step, who: str, registry: Registry, entry: Entry) -> None:
    """Raise ``Differs`` unless the steps are equal. ``who`` names the source of ``found``, for the message."""
    if DOUBTFUL in (expected.checksums, found.checksums):
        expected, found = expected._replace(checksums=None), found._replace(checksums=None)
    if expected == found:
        return
    name, one, other = next(three for three in zip(Step._fields, expected, found, strict=True) if three[1] != three[2])
    if isinstance(one, dict) and isinstance(other, dict):
        one, other = sorted(one.items()), sorted(other.items())
    if isinstance(one, list) and isinstance(other, list):
        one, other = next(pair for pair in zip([*one, None], [*other, None], strict=False) if pair[0] != pair[1])
    commands = [_describe(registry, item[4]) for item in decode_batch(entry.data).items]
    raise Differs(
        f"{who} differs in the {name} of entry {entry.index}: expected {one!a:.400}, found {other!a:.400}; "
        f"the entry's commands are {', '.join(commands):.1500}"
    )


def _describe(registry: Registry, payload: bytes) -> str:
    try:
        return f"{registry.decode(payload)!a:.300}"
    except InvalidCommand:
        return f"{payload!r:.300}"
