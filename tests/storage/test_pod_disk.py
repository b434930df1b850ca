"""Tests how a data directory that is deleted with its pod or container is recognized and reported."""

from __future__ import annotations

from pathlib import Path

import pytest

import tauraft
from tauraft.storage import pod_disk

IN_A_POD = {"KUBERNETES_SERVICE_HOST": "10.0.0.1"}
MOUNTS = r"""
28 1 0:40 / / rw - overlay overlay rw
29 28 254:1 / /srv/claim rw shared:1 - ext4 /dev/vdb rw
30 28 254:0 /pods/7f/volumes/kubernetes.io~empty-dir/data /srv/scratch rw - ext4 /dev/vda rw
31 29 0:41 / /srv/claim/memory rw - tmpfs tmpfs rw
32 28 254:2 / /srv/my\040claim rw - xfs /dev/vdc rw
33 28 254:0 /var/lib/containerd/io.containerd.grpc.v1.cri/containers/14/volumes/45 /srv/unclaimed rw - ext4 /dev/vda rw
34 28 254:0 /io.containerd.grpc.v1.cri/containers/14/volumes/45/volumes/kind/_data/pvc-1 /srv/kind rw - ext4 /dev/vda rw
"""


@pytest.mark.parametrize(
    ("directory", "expected"),
    [
        ("/srv/app", True),
        ("/srv/claim/app", False),
        ("/srv/claimed", True),
        ("/srv/scratch", True),
        ("/srv/unclaimed/node", True),
        ("/srv/kind/node", False),
        ("/srv/claim/memory/app", True),
        ("/srv/my claim/app", False),
    ],
)
def test_only_a_persistent_volume_outlives_its_pod(tmp_path: Path, directory: str, expected: bool) -> None:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text(MOUNTS)
    assert pod_disk.ends_with_pod(directory, IN_A_POD, f"{tmp_path}/") == expected
    assert not pod_disk.ends_with_pod(directory, {}, f"{tmp_path}/")


@pytest.mark.slow
@pytest.mark.parametrize("is_disposable", [False, True])
def test_the_log_and_doctor_warn_unless_the_replica_is_disposable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_disposable: bool
) -> None:
    monkeypatch.setattr(pod_disk, "ends_with_pod", lambda directory: True)
    options = {"disposable": True, "backup_url": tmp_path} if is_disposable else {}
    with tauraft.Cluster("/raft/app", data_dir=tmp_path / "node", discovery=[], expect=1, **options) as cluster:
        urgent = [one.text for one in cluster.examine().findings if one.is_urgent and "pod" in one.text]
    assert len(urgent) == (0 if is_disposable else 2)
    assert ("disposable=True" in caplog.text) != is_disposable


def root_with(tmp_path: Path, file_system: str) -> str:
    (tmp_path / "proc/self").mkdir(parents=True)
    (tmp_path / "proc/self/mountinfo").write_text(MOUNTS.replace("- overlay", f"- {file_system}"))
    return f"{tmp_path}/"


@pytest.mark.parametrize(
    ("variable", "file_system", "expected"),
    [
        ("ECS_CONTAINER_METADATA_URI_V4", "overlay", True),
        ("K_SERVICE", "overlay", True),
        ("CLOUD_RUN_JOB", "9p", True),
        ("DYNO", "ext4", True),
        ("K_SERVICE", "ext4", False),  # an emulator on a laptop
    ],
)
def test_other_platforms_delete_the_image_but_not_a_volume(
    tmp_path: Path, variable: str, file_system: str, expected: bool
) -> None:
    root = root_with(tmp_path, file_system)
    assert pod_disk.ends_with_pod("/srv/app", {variable: "1"}, root) == expected
    assert not pod_disk.ends_with_pod("/srv/claim/app", {variable: "1"}, root)


@pytest.mark.parametrize(("file_system", "expected"), [("overlay", True), ("zfs", True), ("ext4", False)])
def test_docker_deletes_the_image_but_not_a_volume(tmp_path: Path, file_system: str, expected: bool) -> None:
    root = root_with(tmp_path, file_system)
    (tmp_path / ".dockerenv").touch()
    assert pod_disk.ends_with_container("/srv/app", {}, root) == expected
    assert not pod_disk.ends_with_container("/srv/claim/app", {}, root)
