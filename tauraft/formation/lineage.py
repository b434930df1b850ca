"""Makes and reads the ids of clusters that an operator has restored or recovered (SAFETY 111).

Every member knows its own cluster's id, and learns a rival's from any greeting. An id that says where and when its cluster
began therefore lets each member decide alone, at any cluster level, which of two related clusters is the original.

Such an id has four parts. The random part comes first, because operators name a cluster by a prefix of its id:

    5 random bytes | 4 bytes of family | 4 bytes of Unix time in seconds | 3 bytes of mark

A *family* is a cluster with all that was made from its data. Any other id is random. It counts as the oldest cluster of
the family that its first bytes name.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

from tauraft.formation.genesis import CLUSTER_ID_BYTES
from tauraft.limits import SECOND_NS

_LAYOUT: Final = struct.Struct(">5s4sI3s")
_MARK: Final = bytes.fromhex("7ec07e")
_LAST_S: Final = (1 << 32) - 1


def derived_id(source: bytes, wall_ns: int, random_bytes: Callable[[int], bytes]) -> bytes:
    """Return the id for a cluster that is made from the data of ``source``, which is empty if it is unknown."""
    family, source_s = _origin(source if len(source) == CLUSTER_ID_BYTES else random_bytes(CLUSTER_ID_BYTES))
    began_s = max(wall_ns // SECOND_NS, source_s + 1)  # a copy is younger than its source even if a clock is wrong
    return _LAYOUT.pack(random_bytes(5), family, min(began_s, _LAST_S), _MARK)


def is_derived(cluster_id: bytes) -> bool:
    return len(cluster_id) == CLUSTER_ID_BYTES and cluster_id.endswith(_MARK)


def began_ns(cluster_id: bytes) -> int:
    """Return the wall time at which a derived cluster was made, or 0 for any other cluster."""
    return _origin(cluster_id)[1] * SECOND_NS


def is_older_relative(other: bytes, own: bytes) -> bool:
    """Return whether ``other`` is of the same family as ``own``, and began earlier. The lower id wins a tie."""
    (their_family, their_s), (family, own_s) = _origin(other), _origin(own)
    return is_derived(own) and their_family == family and (their_s, other) < (own_s, own)


def _origin(cluster_id: bytes) -> tuple[bytes, int]:
    if not is_derived(cluster_id):
        return cluster_id[:4], 0
    _, family, began_s, _ = _LAYOUT.unpack(cluster_id)
    return family, began_s
