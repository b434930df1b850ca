"""Finds the command outputs that the pages show, and compares them with what the commands really print.

In a ``console`` fence, the lines between one ``$ command`` and the next are that command's output. A page may shorten
an output: a line of only ``...`` stands for any number of lines, and ``...`` within a line for any text in that line.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from tests.docs.pages import Snippet, named, snippets

# Times, and numbers that depend on how many elections and background commands the cluster has had.
TIMES_AND_LOG_POSITIONS = re.compile(
    r'(?:^|(?<=revision )|(?<="revision": )|(?<=token )|(?<=term )|(?<=entry ))\d+|\d{4}-\d\d-\d\d \d\d:\d\d:\d\d',
    flags=re.MULTILINE,
)
ANY_NUMBER = re.compile(r"\d+(?:\.\d+)?")


@dataclass(frozen=True, slots=True)
class ShownOutput:
    """A command of a page, without its ``$``, and the text that the page shows below it."""

    fence: Snippet
    command: str
    text: str

    @property
    def page(self) -> str:
        return named(self.fence.page)

    @property
    def where(self) -> str:
        return f"{self.fence.where} $ {self.command}"


def shown_outputs(page: Path) -> list[ShownOutput]:
    """Return the commands of a page that are followed by an output. Text before a fence's first ``$`` has no command."""
    found = []
    for fence in snippets(page, "console"):
        # The ^C of an interrupted command is printed by the terminal.
        text = re.sub(r"(?m)^\^C\n", "", fence.text.replace("\\\n", " "))
        for step in re.split(r"(?m)^\$ ", f"\n{text}"):
            command, _, output = step.partition("\n")
            if output.strip():
                found.append(ShownOutput(fence, command, output))
    return found


def matches(shown: str, printed: str, varying: re.Pattern[str] = TIMES_AND_LOG_POSITIONS) -> bool:
    """Return whether ``printed`` is what a page shows, apart from the ``varying`` parts and what ``...`` leaves out."""
    pattern = "".join(
        r"(?:.*\n)*" if line == "..." else ".*".join(map(re.escape, line.split("..."))) + r"\n"
        for line in varying.sub("\0", shown).splitlines()
    )
    return re.fullmatch(pattern, varying.sub("\0", printed).removesuffix("\n") + "\n") is not None
