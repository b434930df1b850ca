"""Lowers limits that a short run would never reach, so that the run exercises them within seconds.

A run has about a thousandth of the load of a busy cluster. This module therefore scales down the number of
unacknowledged answers per session, the size of the leader's log cache, and the speed of snapshot transfers.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from random import Random
from types import ModuleType
from typing import Any, Final

from tauraft.client import acknowledging
from tauraft.core import log
from tauraft.machine import apply
from tauraft.replica import snapshot_transfer

MAX_OUTSTANDING: Final = 64


@contextmanager
def scaled_down(random: Random, *, has_far_member: bool = False) -> Iterator[None]:
    """Lower the limits in the whole process for the duration of the block.

    With ``has_far_member``, a snapshot transfer to that member takes seconds, during which the leader's log grows.
    """
    lowered: Mapping[ModuleType, Mapping[str, Any]] = {
        apply: {"MAX_OUTSTANDING": MAX_OUTSTANDING},
        acknowledging: {"ACKNOWLEDGE_EVERY": MAX_OUTSTANDING // 16},
        log: {"_CACHED_ENTRIES": 4 if has_far_member else random.choice((4, 64, 512))},
        snapshot_transfer: {
            "SNAPSHOT_PIECE_BYTES": 2 << 10 if has_far_member else random.choice((2 << 10, 60 << 10)),
            "WINDOW": 1 if has_far_member else random.choice((1, 8)),
        },
    }
    before = {module: {name: getattr(module, name) for name in names} for module, names in lowered.items()}
    _set(lowered)
    try:
        yield
    finally:
        _set(before)


def _set(values: Mapping[ModuleType, Mapping[str, Any]]) -> None:
    for module, names in values.items():
        for name, value in names.items():
            setattr(module, name, value)
