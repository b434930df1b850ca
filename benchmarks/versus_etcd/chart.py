"""Draws the table that the benchmark ``small`` prints as a bar chart of ratios.

Paste a new table into docs/reference/speed.md, and then run ``python -m benchmarks.versus_etcd.chart``.
"""

from __future__ import annotations

import re
from html import escape
from math import log
from pathlib import Path
from typing import Final

PAGE: Final = Path(__file__).parents[2] / "docs" / "reference/speed.md"
PICTURE: Final = PAGE.parents[1] / "pictures" / "versus-etcd.svg"
WIDTH, AXIS_X, LONGEST_BAR, ROW_HEIGHT, TOP = 820, 620, 130, 26, 44
LARGEST_FACTOR: Final = 5  # a longer bar is cut off, and ends in a point


def advantages(page: str) -> dict[str, float]:
    """Return by which factor tauraft is better in each row. More is better for a rate, and less for any other figure."""
    section = page.partition("\n## Small states\n")[2].partition("\n## ")[0]
    found = {}
    for row in re.findall(r"^\| \w.*", section, re.MULTILINE):
        name, *cells = row.strip("| ").split(" | ")
        ours, theirs = (float(cell.replace(",", "")) for cell in cells)
        found[re.sub(r", (s|ms|MB)$", "", name)] = ours / theirs if "per second" in name else theirs / ours
    if not found:
        raise ValueError('the page has no table under the heading "Small states"')
    return found


def draw(factors: dict[str, float]) -> str:
    bottom = TOP + ROW_HEIGHT * len(factors)
    height = bottom + 34
    rows = enumerate(sorted(factors.items(), key=lambda row: -row[1]))
    bars = "\n".join(_bar(name, factor, TOP + ROW_HEIGHT * place) for place, (name, factor) in rows)
    return f"""\
<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img"
     font-family="sans-serif" font-size="13" fill="#222">
  <title>tauraft compared with etcd</title>
  <rect width="{WIDTH}" height="{height}" rx="8" fill="#fff"/>
  <text x="{AXIS_X - 10}" y="28" text-anchor="end" font-weight="bold">etcd is better</text>
  <text x="{AXIS_X + 10}" y="28" font-weight="bold">tauraft is better</text>
{bars}
  <path d="M{AXIS_X} 14V{bottom}" stroke="#333"/>
  <text x="{AXIS_X}" y="{bottom + 20}" text-anchor="middle">Logarithmic scale, cut off at {LARGEST_FACTOR} times</text>
</svg>
"""


def _bar(name: str, advantage: float, top: int) -> str:
    factor = max(advantage, 1 / advantage)
    side, colour, anchor = (1, "#2f6096", "start") if advantage >= 1 else (-1, "#c8641e", "end")
    length = side * round(LONGEST_BAR * min(1, log(factor, LARGEST_FACTOR)))
    point = side * 12 if factor > LARGEST_FACTOR else 0
    label = f"{factor:.1f}" if factor < 10 else f"{factor:.0f}"
    return f"""\
  <path d="M14 {top - 4}H{WIDTH - 14}" stroke="#e4e4e4"/>
  <text x="14" y="{top + 14}">{escape(name)}</text>
  <path d="M{AXIS_X} {top}h{length}l{point} 9l{-point} 9H{AXIS_X}z" fill="{colour}"/>
  <text x="{AXIS_X + length + point + side * 6}" y="{top + 14}" text-anchor="{anchor}">{label}&#215;</text>"""


if __name__ == "__main__":
    PICTURE.write_text(draw(advantages(PAGE.read_text("utf-8"))), "utf-8")
