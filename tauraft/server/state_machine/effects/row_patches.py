"""Describes an encoded row by its difference from the previous one, so that a counter in a large row stays cheap.

A patch is the list ``[checksum, *parts]``. Each part is either new bytes, or the ``[start, end]`` of a slice of the old
row. The checksum is the CRC-32C of the result.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from crc32c import crc32c

LARGE_BYTES: Final = 1_024  # a smaller row is stored whole
ANCHOR_BYTES: Final = 64
MAX_DEPTH: Final = 3  # finds up to eight separate changes


def patch_or_whole(old: bytes, new: bytes) -> list[Any] | bytes:
    """Return a patch that turns ``old`` into ``new``, or ``new`` itself if a patch would not save half of it."""
    parts = list(_parts(old, 0, len(old), new, MAX_DEPTH))
    added_bytes = sum(len(part) for part in parts if isinstance(part, bytes))
    return [_checksum(new), *parts] if 2 * added_bytes < len(new) else new


def patched(old: bytes, patch: list[Any]) -> bytes | None:
    """Return the result of a patch, or None if the patch was made for another row."""
    checksum, *parts = patch
    new = b"".join([part if isinstance(part, bytes) else old[part[0] : part[1]] for part in parts])
    return new if _checksum(new) == checksum else None


def share_fields(old: Any, new: Any) -> None:
    """Let a row that was just decoded use the old row's equal text and bytes, so that kept changes take little memory."""
    for name in getattr(new, "__dataclass_fields__", ()):
        value, earlier = getattr(new, name, None), getattr(old, name, None)
        if type(value) in (bytes, str) and type(earlier) is type(value) and earlier == value:
            object.__setattr__(new, name, earlier)


def _checksum(row: bytes) -> int:
    # This takes microseconds. Releasing the GIL would make the engine wait much longer for the history's thread.
    checksum: int = crc32c(row, gil_release_mode=0)
    return checksum


def _parts(old: bytes, start: int, end: int, new: bytes, depth: int) -> Iterator[bytes | tuple[int, int]]:
    """Yield the parts that build ``new`` from ``old[start:end]``."""
    before = old[start:end]
    head = _common_bytes(before, new, at_end=False)
    tail = _common_bytes(before[head:], new[head:], at_end=True)
    if head:
        yield start, start + head
    start, end, new = start + head, end - tail, new[head : len(new) - tail]
    # If the middle of what is left is unchanged, the changes lie on both sides of it.
    middle = len(new) // 2
    found = old.find(new[middle : middle + ANCHOR_BYTES], start, end) if depth and middle > ANCHOR_BYTES else -1
    if found >= 0:
        yield from _parts(old, start, found, new[:middle], depth - 1)
        yield from _parts(old, found, end, new[middle:], depth - 1)
    elif new:
        yield new
    if tail:
        yield end, end + tail


def _common_bytes(one: bytes, other: bytes, *, at_end: bool) -> int:
    """Return the length of the common prefix or suffix. A bisection leaves the comparing to C."""
    low, high = 0, min(len(one), len(other))
    while low < high:
        tried = (low + high + 1) // 2
        part = slice(-tried, -low or None) if at_end else slice(low, tried)
        if one[part] == other[part]:
            low = tried
        else:
            high = tried - 1
    return low
