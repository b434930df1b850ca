"""Tests that the console shows values as they were stored."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from tauraft.console import Plot
from tauraft.console.blocks import Cell
from tauraft.console.html import LONGEST_CELL, Location, Writer

NOW = datetime(2026, 1, 1, tzinfo=UTC)
WRITER = Writer(Location("sql", {}, False, NOW))


@pytest.mark.parametrize(
    ("cell", "shown"),
    [
        (99.95, "99.95"),
        (1234.56, "1234.56"),
        (30.0, "30"),
        (1e23, "1e+23"),
        (datetime(2026, 1, 5, 14), "2026-01-05 14:00:00"),
        ("café\xa0:\t2".encode(), "<code>café\xa0:\t2</code>"),
        (b"caf\xe9", '<code class="hex">63 61 66 e9</code>'),
        (b"\x00\n", '<code class="hex">00 0a</code>'),
    ],
)
def test_a_cell_shows_its_exact_value(cell: Cell, shown: str) -> None:
    assert WRITER.cell(cell) == shown


@pytest.mark.parametrize("part", ["xy", "x\n", b"xy", "€".encode(), b"\xff", [1]])
def test_a_shortened_cell_ends_with_an_ellipsis(part: str | bytes | list[int]) -> None:
    assert WRITER.cell(part * (LONGEST_CELL + 1)).striptags().endswith("…")


@pytest.mark.parametrize(("value", "shown"), [(99.95, "99.95"), (1 / 3, "≈0.333")])
def test_a_legend_says_when_it_is_rounded(value: float, shown: str) -> None:
    plot = Plot("Over time", {"price": [(NOW, 0.0), (NOW + timedelta(1), value)]})
    assert f">price {shown}<" in WRITER.block(plot)
