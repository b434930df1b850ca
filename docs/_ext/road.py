"""The Sphinx directive ``road`` draws a sequence diagram from an outline that is also readable as plain text.

    client
        Session.submit  tauraft/client/session.py
            numbers the command
    --> Submit
    leader
        ...

An unindented line names the process in which the next steps happen, or, after ``-->``, the message sent to that process.
Each step is a function with its file, followed by a description. Processes are drawn as columns, and time runs
downwards. tests/docs/test_architecture_page.py checks that the functions exist.
"""

from __future__ import annotations

import textwrap
from collections.abc import Sequence
from dataclasses import dataclass, field
from html import escape
from typing import Any

from docutils import nodes
from docutils.parsers.rst import Directive
from sphinx.application import Sphinx

# In pixels: the column width, the gap between columns, the padding inside a box, and the line height.
WIDTH, GAP, PADDING, LINE = 306, 14, 10, 16
WORDS = 45  # the maximum number of characters in a line of a description


@dataclass(slots=True)
class Step:
    name: str
    file: str
    words: str = ""


@dataclass(slots=True)
class Stop:
    """Consecutive steps in one process, and the ``message`` that started them."""

    process: str
    message: str
    steps: list[Step] = field(default_factory=list)


def parse(lines: Sequence[str]) -> list[Stop]:
    stops: list[Stop] = []
    message = ""
    for line in lines:
        text = line.strip()
        match len(line) - len(line.lstrip()):
            case _ if not text:
                continue
            case 0 if text.startswith("-->"):
                message = text.removeprefix("-->").strip()
            case 0:
                stops.append(Stop(text, message))
            case 4:
                name, file = text.split()
                stops[-1].steps.append(Step(name, file))
            case _:
                stops[-1].steps[-1].words = f"{stops[-1].steps[-1].words} {text}".strip()
    return stops


def draw(stops: Sequence[Stop]) -> str:
    columns = list(dict.fromkeys(stop.process for stop in stops))
    left = {process: place * (WIDTH + GAP) for place, process in enumerate(columns)}
    width = len(columns) * (WIDTH + GAP) - GAP
    parts = [
        _text(left[process] + WIDTH / 2, 16, process, 'text-anchor="middle" font-weight="bold"') for process in columns
    ]
    y, came_from = 30, None
    for stop in stops:
        x = left[stop.process]
        if came_from is not None:
            start, end = came_from + WIDTH / 2, x + WIDTH / 2
            middle = y + 18
            parts.append(f'<path d="M{start} {y}V{middle}H{end}V{y + 36}" class="way" marker-end="url(#road-arrow)"/>')
            parts.append(_text((start + end) / 2, middle - 5, stop.message, 'text-anchor="middle" font-style="italic"'))
            y += 38
        inside: list[str] = []
        below = y + PADDING + 4
        for step in stop.steps:
            inside.append(_text(x + PADDING, below + 8, step.name, 'font-weight="bold" font-family="monospace"'))
            inside.append(
                _text(x + PADDING, below + 8 + LINE, step.file, 'font-family="monospace" font-size="10" opacity="0.75"')
            )
            below += 2 * LINE
            for line in textwrap.wrap(step.words, WORDS):
                inside.append(_text(x + PADDING, below + 8, line))
                below += LINE
            below += 8
        parts.append(f'<rect x="{x}" y="{y}" width="{WIDTH}" height="{below - y}" rx="6" class="box"/>')
        parts += inside
        y, came_from = below, x
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="-2 0 {width + 4} {y + 4}" font-family="sans-serif" font-size="12">'
        "<style>.box{fill:none;stroke:currentColor;stroke-opacity:.4}.way{fill:none;stroke:currentColor;stroke-width:1.5}</style>"
        '<defs><marker id="road-arrow" viewBox="0 0 10 10" refX="9" refY="5" markerWidth="7" markerHeight="7" orient="auto">'
        '<path d="M0 0L10 5L0 10z" fill="currentColor"/></marker></defs>' + "".join(parts) + "</svg>"
    )


def _text(x: float, y: float, text: str, style: str = "") -> str:
    return f'<text x="{x:g}" y="{y:g}" fill="currentColor" {style}>{escape(text)}</text>'


class Road(Directive):
    has_content = True

    def run(self) -> list[nodes.Node]:
        return [nodes.raw("", draw(parse(list(self.content))), format="html")]


def setup(app: Sphinx) -> dict[str, Any]:
    app.add_directive("road", Road)
    return {"version": "1", "parallel_read_safe": True}
