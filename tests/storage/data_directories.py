"""Prepares data directories."""

from __future__ import annotations

from pathlib import Path

from tauraft.storage.data_dir import (
    DataDirectory,
)

MACHINE = "0123456789abcdef"


def prepare(path: Path, machine_id: str = MACHINE) -> DataDirectory:
    return DataDirectory.prepare(path, machine_id)
