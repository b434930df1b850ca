"""Recognizes a directory that Kubernetes deletes together with its pod."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from pathlib import Path, PurePosixPath
from typing import Final

_WITHOUT_DISK: Final = ("overlay", "fuse-overlayfs", "tmpfs", "ramfs")


def ends_with_pod(directory: str, environment: Mapping[str, str] = os.environ, root: str = "/") -> bool:
    """Return whether this process runs in a pod, and ``directory`` is in its image, in memory or in an ``emptyDir``."""
    if "KUBERNETES_SERVICE_HOST" not in environment:
        return False
    try:
        lines = Path(f"{root}proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return False
    path, depth, found = PurePosixPath(os.path.realpath(directory)), -1, False
    # An example line: 28 1 254:0 /pods/7f/volumes/kubernetes.io~empty-dir/data /data rw - ext4 /dev/vda rw
    for fields in (line.split(" ") for line in lines):
        if len(fields) > 5 and "-" in fields[5:-1]:
            place = PurePosixPath(re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), fields[4]))
            if path.is_relative_to(place) and len(place.parts) >= depth:  # a later mount hides an earlier one
                depth = len(place.parts)
                found = fields[fields.index("-", 5) + 1] in _WITHOUT_DISK or "kubernetes.io~empty-dir" in fields[3]
    return found
