"""Runs members of a cluster of three in this process, with real disks and sockets."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import tauraft

DEADLINE_S = 60


class Members:
    """Members that find each other through ``TAURAFT_STATE_DIR``, which the test must set."""

    def __init__(self, namespace: str, directory: Path) -> None:
        self._namespace, self._directory = namespace, directory
        self.running: dict[str, tauraft.Cluster] = {}

    def start(self, *names: str, **options: Any) -> None:
        """Start these members together, because each waits for a quorum."""
        options |= {"expect": 3, "preset": "local", "timeout": DEADLINE_S}
        for name in names:
            self.running[name] = tauraft.Cluster(self._namespace, data_dir=self._directory / name, **options)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda name: self.running[name].start(timeout=DEADLINE_S), names))

    def close(self, *names: str) -> None:
        """Close these members, or else all."""
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda name: self.running.pop(name).close(), names or list(self.running)))
