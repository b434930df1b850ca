"""Parses Linux's table of mounts, ``/proc/self/mountinfo``. Callers read the file, and decide what a failure means."""

from __future__ import annotations

import re
from typing import NamedTuple


class Mount(NamedTuple):
    root: str  # the directory of the file system that is mounted, with the kernel's escapes
    mount_point: str
    file_system: str  # the type, such as "ext4"


def parse_mounts(mountinfo: str) -> list[Mount]:
    """Return the mounts in the order in which they are listed, and skip malformed lines."""
    mounts = []
    # An example line: 28 1 254:0 /docker/1f /srv/my\040data rw,relatime shared:1 - ext4 /dev/vda rw
    for fields in (line.split(" ") for line in mountinfo.splitlines()):
        if "-" in fields[5:-1]:
            mount_point = re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), fields[4])
            mounts.append(Mount(fields[3], mount_point, fields[fields.index("-", 5) + 1]))
    return mounts
