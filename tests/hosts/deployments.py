"""Plays the controller of Deployments, which starts and deletes pods until they match what was asked for."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from tests.hosts.manifest import Manifest
from tests.hosts.pods import Pod, Pods, Template
from tests.hosts.rules import next_move

STUCK_AFTER_S: Final = 120.0


class Fault(Exception):
    """Raised when a guarantee is broken, or when the cluster needs an operator although the manual says otherwise."""


@dataclass(slots=True)
class Deployment:
    """Set ``replicas`` to scale, and ``template`` to roll out. An earlier template rolls back, and keeps its pods."""

    replicas: int
    template: Template
    started: list[Pod] = field(default_factory=list)

    @property
    def pods(self) -> list[Pod]:
        """The pods that have not been deleted."""
        return [pod for pod in self.started if pod.deleted_at_s is None]

    def has_ready(self, count: int) -> bool:
        """Return whether at least ``count`` pods of the current template are ready."""
        return sum(pod.is_ready and pod.template is self.template for pod in self.pods) >= count

    def is_complete(self) -> bool:
        pods = self.pods
        return len(pods) == self.replicas and all(pod.is_ready and pod.template is self.template for pod in pods)


class Controller:
    """Acts on the Deployments whenever its caller waits. Each wait raises ``Fault`` if a pod has reported one."""

    def __init__(self, manifest: Manifest, pods: Pods) -> None:
        self._manifest, self._pods = manifest, pods
        self._deployments: list[Deployment] = []

    def create(self, replicas: int, template: Template) -> Deployment:
        self._deployments.append(Deployment(replicas, template))
        return self._deployments[-1]

    def until(self, condition: Callable[[], object], what: str, every_s: float = 0.1) -> None:
        """Wait for ``condition``. The deadline allows for one back-off of each pod that is not broken."""
        began_s, restarts_at_s = time.monotonic(), dict[Pod, float]()
        self._reconcile()
        while not condition():
            for pod in self._pods.running:
                if pod.starts_at_s > time.monotonic() and not pod.is_broken:
                    restarts_at_s.setdefault(pod, pod.starts_at_s)
            if time.monotonic() > max([began_s, *restarts_at_s.values()]) + STUCK_AFTER_S:
                raise Fault(f"an operator would have to intervene: waited {STUCK_AFTER_S:g} s for {what}")
            time.sleep(every_s)
            self._reconcile()
        self._reconcile()

    def run_for(self, duration_s: float) -> None:
        end_s = time.monotonic() + duration_s
        while time.monotonic() < end_s:
            self._reconcile()
            time.sleep(0.1)

    def _reconcile(self) -> None:
        if self._pods.faults:
            raise Fault("; ".join(self._pods.faults))
        for deployment in self._deployments:
            pods = deployment.pods
            random.shuffle(pods)  # Kubernetes prefers to delete pods that share a host, which may be any
            missing, surplus = next_move(
                [pod for pod in pods if pod.template is deployment.template],
                [pod for pod in pods if pod.template is not deployment.template],
                replicas=deployment.replicas,
                max_surge=self._manifest.max_surge,
                max_unavailable=self._manifest.max_unavailable,
            )
            deployment.started += [self._pods.start(deployment.template) for _ in range(missing)]
            for pod in surplus:
                pod.delete()
