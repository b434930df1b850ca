"""Recognizes a directory that Kubernetes deletes together with its pod."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Final

from tauraft.util.mounts import parse_mounts

_WITHOUT_DISK: Final = ("overlay", "fuse-overlayfs", "tmpfs", "ramfs")


def ends_with_pod(directory: str, environment: Mapping[str, str] = os.environ, root: str = "/") -> bool:
    """Return whether this process runs in a pod, and ``directory`` is in its image, in memory or in an ``emptyDir``."""
    if "KUBERNETES_SERVICE_HOST" not in environment:
        return False
    try:
        mountinfo = Path(f"{root}proc/self/mountinfo").read_text(errors="replace")
    except OSError:
        return False
    path, depth, found = PurePosixPath(os.path.realpath(directory)), -1, False
    for mount in parse_mounts(mountinfo):
        place = PurePosixPath(mount.mount_point)
        if path.is_relative_to(place) and len(place.parts) >= depth:  # a later mount hides an earlier one
            depth = len(place.parts)
            found = mount.file_system in _WITHOUT_DISK or "kubernetes.io~empty-dir" in mount.root
    return found
