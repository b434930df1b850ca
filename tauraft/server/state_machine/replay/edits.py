"""Names what an author has edited in a plugin version that a cluster already runs.

The result goes only into the text of ``PluginMissing``, and is never replicated. There are two sources. The cluster's
stored schema describes tables and commands. Everything else is known only through the digest, so an addition is found
by leaving declarations out until the digest matches again.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import chain, combinations, islice, permutations
from typing import Any, Final

from tauraft.fsm.declarations.compatibility import Incompatible, check_readable, merge
from tauraft.fsm.packing import unpack_bytes

MAX_GUESSES: Final = 2_000  # each guess costs one hash of all declarations


def schema_edits(stored: bytes, installed: bytes) -> list[str]:
    """Describe each table or command that was added or removed, or that contradicts the ``stored`` schema."""
    before: dict[str, Any] = unpack_bytes(stored)
    after: dict[str, Any] = unpack_bytes(installed)
    found = []
    for part in sorted(before.keys() | after.keys()):
        if part in before and part in after:
            try:
                merge(before[part], after[part], part)
            except Incompatible as difference:
                found.append(str(difference))
        elif not part.startswith(("key of ", "query ")):
            found.append(f"the {part} was {'added' if part in after else 'removed'}")
    return found


def misreads_rows(stored: bytes, installed: bytes) -> bool:
    """Return whether a table or an index contradicts the ``stored`` schema. Not even a sole member accepts that."""
    before: dict[str, Any] = unpack_bytes(stored)
    try:
        for part, node in unpack_bytes(installed).items():
            if part in before and not part.startswith("command "):
                merge(before[part], node, part)
    except Incompatible:
        return True
    return False


def omission(stored: bytes, installed: bytes, table: str) -> str:
    """Describe a field or value that ``table`` has only in the ``stored`` schema, or return an empty string."""
    before, after = unpack_bytes(stored), unpack_bytes(installed)
    try:
        for part in f"table {table}", f"key of table {table}":
            if part in before and part in after:
                check_readable(before[part], after[part], part)
    except Incompatible as difference:
        return str(difference)
    return ""


def differing_parts(stored: bytes, installed: bytes) -> list[str]:
    """Return the tables and commands whose types differ at all, including by additions that need no new version."""
    before: dict[str, Any] = unpack_bytes(stored)
    return [part for part, node in unpack_bytes(installed).items() if before.get(part) != node]


def additions(story: Sequence[object], labels: Mapping[str, str], matches: Callable[[list[object]], bool]) -> list[str]:
    """Describe the fewest declarations without which ``story`` has the cluster's digest, or return an empty list.

    ``labels`` has a name for each line of ``story`` that an author may have added.
    """
    guesses = chain.from_iterable(combinations(labels, count) for count in range(1, len(labels) + 1))
    for lines in islice(guesses, MAX_GUESSES):
        if matches([line for line in story if line not in lines]):
            return [f"{labels[line]} was added" for line in lines]
    return []


def reordering(
    story: Sequence[object], labels: Mapping[str, str], matches: Callable[[list[object]], bool]
) -> list[str]:
    """Describe the order of tables and indexes with which ``story`` has the cluster's digest, or return an empty list.

    Authors change that order when they merge a version with its base class, so moving a block of lines is tried first.
    """
    lines = [line for line, label in labels.items() if label.startswith(("the table ", "the index "))]
    start = story.index(lines[0]) if lines else 0
    moves = (lines[:a] + lines[b:c] + lines[a:b] + lines[c:] for a, b, c in combinations(range(len(lines) + 1), 3))
    for order in islice(chain(moves, permutations(lines)), MAX_GUESSES):
        if matches([*story[:start], *order, *story[start + len(lines) :]]):
            names = ", ".join(labels[line].rpartition(" ")[2] for line in order)
            return [f"its tables and indexes were reordered, and the cluster has them in the order {names}"]
    return []
