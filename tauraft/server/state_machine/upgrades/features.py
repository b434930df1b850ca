"""Ranks the releases of one plugin version, so that the members agree on which is the newest (SAFETY 118).

A *feature* is anything that an edit can add to a schema: a table, a method, a field, an enum member or a type in a union.
The stored schema lists the features in the order in which the cluster first saw them. Of two releases, the newer one has
the latest feature that they do not share. This is a total order, so leadership cannot move in a cycle.

Members compute that list while they apply the log, so the hashes change only with a cluster level.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from tauraft.fsm.declarations.compatibility import Node
from tauraft.fsm.packing import unpack_bytes

HASH_BYTES: Final = 8


def with_features_of(listed: bytes, schema: bytes) -> bytes:
    """Append the features of ``schema`` that the list lacks. The list consists of the features' hashes."""
    return listed + b"".join(sorted(_features_of(schema).difference(_split(listed))))


@lru_cache(maxsize=256)
def rank_of(listed: bytes, schema: bytes) -> int:
    """Return a number that is greater for a newer release. Features that the cluster has not accepted do not count."""
    features = _features_of(schema)
    return sum(1 << place for place, feature in enumerate(_split(listed)) if feature in features)


def _split(listed: bytes) -> list[bytes]:
    return [listed[start : start + HASH_BYTES] for start in range(0, len(listed), HASH_BYTES)]


@lru_cache(maxsize=256)
def _features_of(schema: bytes) -> frozenset[bytes]:
    return frozenset(
        blake2b(path.encode(), digest_size=HASH_BYTES).digest()
        for part, node in unpack_bytes(schema).items()
        for path in _paths(node, part.rpartition(" ")[0] if part.startswith("query ") else part)
    )


def _paths(node: Node, path: str) -> Iterator[str]:
    inner: list[tuple[Node, str]] = []
    yield path
    match node:
        case ["scalar", name]:
            yield f"{path}: {name}"
        case ["enum", members]:
            yield from (f"{path} = {value.hex()}" for value in members.values())
        case ["literal", values]:
            yield from (f"{path} = {value.hex()}" for value in values)
        case ["record", fields]:
            inner = [(part, f"{path}.{name}") for name, part, _ in fields]
        case ["message", fields]:
            inner = [(part, f"{path}.{name}") for name, (part, _) in fields.items()]
        case ["tagged", members]:
            inner = [(part, f"{path}.{tag}") for tag, part in members.items()]
        case ["union", members]:
            inner = [(part, path) for part in members.values()]
        case ["tuple", parts] | ["mapping" | "sequence" | "set", *parts]:
            inner = [(part, f"{path}[{place}]") for place, part in enumerate(parts)]
        case ["custom", _, stored]:
            inner = [(stored, path)]
    for part, part_path in inner:
        yield from _paths(part, part_path)
