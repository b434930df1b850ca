"""Prepares the process of one side, and holds what the groups share."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path

from benchmarks.features.meter import Meter

NAMESPACE = "/raft/bench"
ADDRESS = "tauraft:///bench"  # the same cluster, for the integrations
BODY = "x" * 100
REDIS = Path("redis")  # the directory of a Redis server


def run_side(group: str, side: str, scale: float, directory: str) -> dict[str, float]:
    os.chdir(directory)
    os.environ["TAURAFT_STATE_DIR"] = directory
    meter = Meter(scale)
    getattr(import_module(f"benchmarks.features.{group}"), side)(meter)
    return meter.figures
