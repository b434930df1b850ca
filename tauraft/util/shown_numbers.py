"""Formats a number of any size for an error message."""

from __future__ import annotations

from typing import Final

# Python refuses to format an int with too many digits. The lowest limit that a program can set is 640 digits.
MAX_SHOWN_BITS: Final = 2_048


def shown_number(number: float) -> str:
    """Return ``number`` as text, or its size if it is too long to be shown."""
    if isinstance(number, int) and number.bit_length() > MAX_SHOWN_BITS:
        return f"a number of {number.bit_length():,} bits"
    return f"{number}"
