"""Recognizes a directory that is deleted together with its pod or container.

A *pod* here is any container that a platform replaces by itself, at the latest with the next deployment: a pod of
Kubernetes, a task of ECS, an instance of Cloud Run, or a dyno of Heroku.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from tauraft.storage.host_identity import is_container
from tauraft.util.mounts import Mount, parse_mounts

PLATFORM_VARIABLES: Final = (
    "KUBERNETES_SERVICE_HOST",
    *("ECS_CONTAINER_METADATA_URI", "ECS_CONTAINER_METADATA_URI_V4"),
    *("K_SERVICE", "CLOUD_RUN_JOB", "CLOUD_RUN_WORKER_POOL"),
    "DYNO",
)
_WITHOUT_DISK: Final = ("overlay", "fuse-overlayfs", "tmpfs", "ramfs")
# These are the folders of an ``emptyDir``, and of a Dockerfile's VOLUME at which the pod mounts nothing. A folder below
# the latter can be a persistent volume of a nested cluster, such as kind in a CI job.
_SCRATCH_FOLDER: Final = re.compile(
    r"kubernetes\.io~empty-dir|/io\.containerd\.grpc\.v1\.cri/containers/\w+/volumes/\w+$"
)


def ends_with_pod(directory: str, environment: Mapping[str, str] = os.environ, root: str = "/") -> bool:
    """Return whether this process runs in a pod, and ``directory`` is in its image, memory or a scratch volume."""
    if not any(name in environment for name in PLATFORM_VARIABLES) or (mount := _mount_of(directory, root)) is None:
        return False
    # A root on an ordinary disk is usually that of a developer's machine, to which a tool has copied a pod's variables.
    # Heroku's dynos have such a root too, and the gVisor sandbox shows the image as a 9p mount.
    is_image = mount.mount_point == "/" and ("DYNO" in environment or mount.file_system == "9p")
    return is_image or mount.file_system in _WITHOUT_DISK or _SCRATCH_FOLDER.search(mount.root) is not None


def ends_with_container(directory: str, environment: Mapping[str, str] = os.environ, root: str = "/") -> bool:
    """Return whether this process runs in any container, and ``directory`` is in its image or in memory."""
    if not is_container(environment, root) or (mount := _mount_of(directory, root)) is None:
        return False
    return mount.mount_point == "/" or mount.file_system in _WITHOUT_DISK


def _mount_of(directory: str, root: str) -> Mount | None:
    try:
        mountinfo = Path(f"{root}proc/self/mountinfo").read_text(errors="replace")
    except OSError:
        return None
    path = PurePosixPath(os.path.realpath(directory))
    above = [mount for mount in parse_mounts(mountinfo) if path.is_relative_to(mount.mount_point)]
    # A later mount hides an earlier one at the same place.
    return max(reversed(above), key=lambda mount: len(mount.mount_point), default=None)
