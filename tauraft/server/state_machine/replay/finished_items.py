"""Identifies the queue items that a command has finished, so that a recovery finishes no others (SAFETY 68).

An acknowledgement names a token and a pop names a queue, so the log alone does not say which item either has removed.
An item is known by its queue and the revision at which the first run put it. Edited code may choose another id, body or
revision, so a recovery pairs the items of each command with those that the same command put in the first run.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias
from zlib import crc32

from tauraft.fsm.packing import pack_bytes
from tauraft.fsm.tables import ABSENT, row_hash

ITEMS: Final = "tauraft.queues/items"
CONTENTS: Final = "tauraft.queues/contents"
FINISHED: Final = ("acked", "dead")
Changes: TypeAlias = Iterable[tuple[str, Any, Any, Any]]


class PutItem(NamedTuple):
    """An item that was put or requeued. All fields but the revision are hashes."""

    revision: int
    queue: int
    id: int
    content: int | None  # None if the command has stored none, because it requeued the item or finished it at once


def items_put(changes: Changes) -> list[PutItem]:
    """Return the items that these changes put or requeue, in that order."""
    revisions, contents = {}, {}
    for table, key, old, new in changes:
        if table == ITEMS and new is not ABSENT and (old is ABSENT or old.order != new.order):
            revisions[key] = new.order
        elif table == CONTENTS and new is not ABSENT and new != old:
            contents[key] = crc32(new.body, crc32(pack_bytes(new.headers)))
    if not revisions:
        return []
    return sorted(
        PutItem(revision, crc32(queue.encode()), crc32(id_.encode()), contents.get((queue, id_)))
        for (queue, id_), revision in revisions.items()
    )


def pair_items(replayed: Sequence[PutItem], original: Sequence[PutItem]) -> dict[int, int]:
    """Map the revision of each item that one command has put to its revision in the first run, or to 0 if it had none.

    Items of a queue are grouped by their content and id, the rest by their content, and the rest of those form one
    group. A group is paired in order if both runs have equally many items in it.
    """
    origins = {item.revision: 0 for item in replayed}
    for fields in ("queue", "content", "id"), ("queue", "content"), ("queue",):
        groups: defaultdict[object, tuple[list[PutItem], list[PutItem]]] = defaultdict(lambda: ([], []))
        for run, items in enumerate((replayed, original)):
            for item in items:
                groups[tuple(getattr(item, field) for field in fields)][run].append(item)
        for mine, theirs in groups.values():
            if len(mine) == len(theirs):
                origins.update((one.revision, other.revision) for one, other in zip(mine, theirs, strict=True))
        paired = set(origins.values())
        replayed = [item for item in replayed if not origins[item.revision]]
        original = [item for item in original if item.revision not in paired]
    return origins


def hash_finished(changes: Changes, origins: Mapping[int, int] | None = None) -> int:
    """Return a hash of the items that these changes acknowledge or dead-letter, or 0 if there are none.

    A recovery passes the results of ``pair_items`` as ``origins``.
    """
    total = 0
    for table, key, old, new in changes:
        if table == ITEMS and new is not ABSENT and new.state in FINISHED and (old is ABSENT or old.state != new.state):
            revision = new.order if origins is None else origins.get(new.order, new.order)
            total += row_hash(table, b"", pack_bytes([key[0], revision, new.put_ns, new.state]))
    return total % (1 << 63)
