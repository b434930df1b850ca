"""Reads the commands of the runbooks in docs/operations/backups.md, so that tests can run them as they are written."""

from __future__ import annotations

import re

from tests.docs.pages import DOCS


def steps_of(heading: str) -> list[str]:
    """Return each block of commands under ``heading`` as a script."""
    section = (DOCS / "operations/backups.md").read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```console\n(.*?)```", section, re.DOTALL)
    return ["\n".join(re.findall(r"^ *\$ (.*)", block, re.MULTILINE)) for block in blocks]
