"""Runs a Kubernetes control plane on loopback. It has no kubelet, so tests report the status of pods themselves."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.http.nodes import free_address
from tests.polling import wait_until

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")


@dataclass(frozen=True)
class ControlPlane:
    folder: Path

    @property
    def environment(self) -> dict[str, str]:
        """The programs' environment, through which they cannot find a developer's own cluster or proxy."""
        return {"PATH": os.environ["PATH"], "HOME": str(self.folder), "KUBECONFIG": str(self.folder / "config")}

    def kubectl(self, *words: str, check: bool = True) -> str:
        done = subprocess.run(["kubectl", *words], env=self.environment, capture_output=True, text=True, timeout=60)
        assert not (check and done.returncode), done.stderr
        return done.stdout

    def get(self, name: str) -> Any:
        return json.loads(self.kubectl("get", name, "--output=json"))

    def pods(self) -> dict[str, str]:
        """Return the uid of each pod by name."""
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in self.get("pods")["items"]}

    def report(self, pod: str, *, is_ready: bool) -> None:
        condition = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": "2020-01-01T00:00:00Z"}
        patch = json.dumps({"status": {"phase": "Running", "conditions": [condition]}})
        self.kubectl("patch", "pod", pod, "--subresource=status", "--type=merge", f"--patch={patch}")


@contextmanager
def running_control_plane(folder: Path, feature_gates: str = "") -> Iterator[ControlPlane]:
    missing = [name for name in PROGRAMS if shutil.which(name) is None]
    assert not missing, f"{', '.join(missing)} must be installed; see tests/README.md"
    plane, token = ControlPlane(folder), secrets.token_hex()
    store, peers, api = free_address(), free_address(), free_address()
    subprocess.run(["openssl", "genrsa", "-out", folder / "accounts.key", "2048"], check=True, capture_output=True)
    (folder / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
    server = {"server": f"https://{api}", "certificate-authority": "certs/apiserver.crt"}
    config = {
        "current-context": "test",
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
    }
    (folder / "config").write_text(json.dumps(config))
    with ExitStack() as stack:

        def start(command: str) -> None:
            process = stack.enter_context(subprocess.Popen(command.split(), cwd=folder, env=plane.environment))
            stack.callback(process.kill)

        def wait_for(name: str) -> None:
            wait_until(lambda: plane.kubectl("get", name, check=False), f"{name} answers", timeout_s=120, every_s=1)

        start(
            f"etcd --listen-client-urls=http://{store} --advertise-client-urls=http://{store} "
            f"--listen-peer-urls=http://{peers} --unsafe-no-fsync"
        )
        start(
            f"kube-apiserver --etcd-servers=http://{store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 "
            f"--secure-port={api.partition(':')[2]} --cert-dir=certs --token-auth-file=tokens.csv "
            "--service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key "
            f"--service-account-issuer=https://{api} --endpoint-reconciler-type=none --feature-gates={feature_gates}"
        )
        wait_for("--raw=/readyz")
        start(
            "kube-controller-manager --kubeconfig=config --leader-elect=false --secure-port=0 "
            f"--controllers=statefulset,deployment,replicaset,serviceaccount,disruption --feature-gates={feature_gates}"
        )
        wait_for("serviceaccount/default")
        yield plane
