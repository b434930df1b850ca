"""Tests that a set in a refusal is stored as the same bytes on every version of Python."""

from __future__ import annotations

from tauraft.errors.error_values import pack_value


def test_the_order_of_a_set_does_not_depend_on_which_characters_are_printable() -> None:
    """``repr`` escapes an unassigned character, and the backslash would sort it before a letter."""
    assert pack_value({"\U0010ffff", "\u00e9", "\U0010fffe\u00e9", "\u0085", "\u03a3"}) == [
        "set", "\U0010fffe\u00e9", "\U0010ffff", "\u03a3", "\u0085", "\u00e9",
    ]  # fmt: skip
