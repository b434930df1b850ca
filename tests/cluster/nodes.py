"""Runs members in the test's own process over real libp2p connections, for tests that need no kill -9."""

from __future__ import annotations

import socket
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import tauraft
from tests.polling import wait_until

T = TypeVar("T")
NAMESPACE = "/raft/test"


class Nodes:
    """The in-process members of one test. Each has its own data directory, and is closed when the test ends."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._opened: list[tauraft.Cluster | tauraft.Node | tauraft.Client] = []

    def make(self, name: str, namespace: str = NAMESPACE, **options: Any) -> tauraft.Cluster:
        """Create a member without starting it. Members with the same ``name`` use the same data directory."""
        # On a busy machine, a first SQL query can take longer than the default timeout, because it starts a process.
        defaults = {"preset": "local", "label": name, "timeout": 60}
        cluster = tauraft.Cluster(namespace, data_dir=self.directory / name, **defaults | options)
        self._opened.append(cluster)
        return cluster

    def start(
        self, *names: str, delays_s: Sequence[float] = (), patience_s: float = 40, **options: Any
    ) -> list[tauraft.Cluster]:
        """Start members concurrently, each after its delay in ``delays_s`` (if any), and wait until all are ready."""
        made = [self.make(name, **options) for name in names]
        delays = dict(zip(names, delays_s, strict=False))

        def begin(name: str, cluster: tauraft.Cluster) -> None:
            time.sleep(delays.get(name, 0.0))
            cluster.start(timeout=patience_s)

        with ThreadPoolExecutor(len(made)) as threads:
            for done in [threads.submit(begin, *pair) for pair in zip(names, made, strict=True)]:
                done.result()
        return made

    def voters(self, *names: str, **options: Any) -> list[tauraft.Cluster]:
        """Start members, wait until all of them are voters, and return them with the leader first."""
        made = self.start(*names, **{"expect": len(names), **options})  # without it, the founder promotes the others
        wait_until(lambda: roles(made[0]) == ["voter"] * len(made), "all are voters")
        wait_until(lambda: len({c.leader and c.leader.peer_id for c in made} - {None}) == 1, "all name one leader")
        wait_until(lambda: "learner" not in {c.state for c in made}, "each has heard that it votes")
        return sorted(made, key=lambda cluster: not cluster.is_leader)

    def again(self, closed: tauraft.Cluster) -> tauraft.Cluster:
        """Restart the node of ``closed`` from its data directory."""
        return self.make(str(closed.options.label)).start(timeout=30)

    def keep(self, opened: T) -> T:
        self._opened.append(opened)  # type: ignore[arg-type]
        return opened

    def end(self) -> None:
        with ThreadPoolExecutor(max(1, len(self._opened))) as threads:
            for closing in [threads.submit(opened.close, 10) for opened in reversed(self._opened)]:
                closing.result()


def roles(cluster: tauraft.Cluster) -> list[str]:
    return sorted((member.role for member in cluster.members()), reverse=True)


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])
