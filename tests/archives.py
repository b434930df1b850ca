"""Unpacks the repository's own archives, also on Debian 12's Python 3.11.2, whose ``tarfile`` has no filters."""

from __future__ import annotations

import tarfile
from pathlib import Path


def extract(file: Path, directory: Path) -> None:
    with tarfile.open(file) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
