"""Reads the commands of the manual's runbooks for backups, so that tests can run them as they are written."""

from __future__ import annotations

import re

from tests.docs.pages import DOCS

PAGES = ("operations/backups.md", "reference/backup-folder.md", "reference/recovery-details.md")


def steps_of(heading: str) -> list[str]:
    """Return each block of commands under ``heading`` as a script."""
    text = "".join((DOCS / page).read_text(encoding="utf-8") for page in PAGES)
    section = text.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    blocks = re.findall(r"```console\n(.*?)```", section, re.DOTALL)
    return ["\n".join(re.findall(r"^ *\$ (.*)", block, re.MULTILINE)) for block in blocks]
