"""Unpacks the repository's own archives."""

from __future__ import annotations

import tarfile
from pathlib import Path


def extract(file: Path, directory: Path) -> None:
    with tarfile.open(file) as archive:
        archive.extractall(directory, filter="data")
