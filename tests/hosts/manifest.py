"""Reads what an orchestrator needs to know from the manifest of a Kubernetes Deployment."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

EXAMPLE = Path(__file__).parents[2] / "examples" / "deploy" / "app" / "deployment.yaml"


@dataclass(frozen=True, slots=True)
class Probe:
    path: str
    port: int
    initial_delay_s: float
    period_s: float
    timeout_s: float
    failure_threshold: int


@dataclass(frozen=True, slots=True)
class Manifest:
    replicas: int
    max_surge: int
    max_unavailable: int
    command: tuple[str, ...]
    pre_stop: tuple[str, ...]
    variables: dict[str, str]
    mounts: tuple[str, ...]
    liveness: Probe
    readiness: Probe
    grace_s: float
    memory_bytes: int
    web_port: int
    headless_service: str
    lists_unready_pods: bool

    @property
    def expect(self) -> int:
        return int(self.variables["TAURAFT_EXPECT"])


def read_manifest(path: Path = EXAMPLE) -> Manifest:
    objects = list(yaml.safe_load_all(path.read_text(encoding="utf-8")))
    (deployment,) = (one["spec"] for one in objects if one["kind"] == "Deployment")
    services = [one for one in objects if one["kind"] == "Service"]
    (headless,) = (one for one in services if one["spec"].get("clusterIP") == "None")
    (web,) = (one for one in services if one is not headless)
    pod, rolling = deployment["template"]["spec"], deployment["strategy"]["rollingUpdate"]
    (container,) = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}

    def probe(given: dict[str, Any]) -> Probe:
        return Probe(  # the defaults are those of Kubernetes
            given["httpGet"]["path"],
            ports[given["httpGet"]["port"]],
            given.get("initialDelaySeconds", 0),
            given.get("periodSeconds", 10),
            given.get("timeoutSeconds", 1),
            given.get("failureThreshold", 3),
        )

    return Manifest(
        replicas=deployment["replicas"],
        max_surge=rolling["maxSurge"],
        max_unavailable=rolling["maxUnavailable"],
        command=tuple(container["command"]),
        pre_stop=tuple(container["lifecycle"]["preStop"]["exec"]["command"]),
        variables={one["name"]: one["value"] for one in container["env"]},
        mounts=tuple(mount["mountPath"] for mount in container["volumeMounts"]),
        liveness=probe(container["livenessProbe"]),
        readiness=probe(container["readinessProbe"]),
        grace_s=pod["terminationGracePeriodSeconds"],
        memory_bytes=int(container["resources"]["limits"]["memory"].removesuffix("Mi")) << 20,
        web_port=ports[web["spec"]["ports"][0]["targetPort"]],
        headless_service=headless["metadata"]["name"],
        lists_unready_pods=headless["spec"].get("publishNotReadyAddresses", False),
    )
