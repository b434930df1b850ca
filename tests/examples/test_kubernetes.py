"""A real Kubernetes control plane admits the example manifests, and rolls them out as the manual says."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from tests.examples.control_plane import running_control_plane
from tests.examples.deployment_files import DEPLOY
from tests.polling import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(400)]

eventually = partial(wait_until, timeout_s=60, every_s=0.5)


def test_the_restricted_policy_admits_the_pods_of_both_manifests(tmp_path: Path) -> None:
    with running_control_plane(tmp_path) as plane:
        plane.kubectl("label", "namespace/default", "pod-security.kubernetes.io/enforce=restricted")
        for name in ("kubernetes.yaml", "app/deployment.yaml"):
            plane.kubectl("apply", "--validate=strict", f"--filename={DEPLOY / name}")
        eventually(lambda: len(plane.pods()) == 6, "all pods exist, although none is ready")


@pytest.mark.parametrize(("gate", "replaced"), [("false", ["tauraft-2"]), ("true", [])])
def test_a_rollout_waits_for_a_failed_pod_only_with_the_feature_gate(
    tmp_path: Path, gate: str, replaced: list[str]
) -> None:
    with running_control_plane(tmp_path, f"MaxUnavailableStatefulSet={gate}") as plane:
        plane.kubectl("apply", f"--filename={DEPLOY / 'kubernetes.yaml'}")
        eventually(lambda: len(plane.pods()) == 3, "the pods exist")
        before = plane.pods()
        for name in before:
            plane.report(name, is_ready=name != "tauraft-0")
        eventually(lambda: plane.get("statefulset/tauraft")["status"].get("readyReplicas") == 2, "two pods are ready")
        plane.kubectl("rollout", "restart", "statefulset/tauraft")
        eventually(lambda: plane.get("statefulset/tauraft")["status"]["observedGeneration"] == 2, "the rollout began")
        after = plane.pods()
        assert [name for name in before if after.get(name) != before[name]] == replaced
        plane.report("tauraft-0", is_ready=True)
        eventually(lambda: plane.pods().get("tauraft-2") != before["tauraft-2"], "the rollout continues")
