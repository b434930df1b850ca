"""Finds this process's memory limit from the host, its cgroups and its resource limits, and returns freed memory."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

from tauraft.limits import MIN_SQL_MEMORY_BYTES, SQL_MEMORY_BYTES
from tauraft.util import system
from tauraft.util.mounts import parse_mounts
from tauraft.util.system import host_memory_bytes, process_memory_bytes

# For each type of cgroup file system, the files that limit memory. Above memory.high, the kernel throttles a process.
_LIMIT_FILES: Final = {"cgroup2": ("memory.max", "memory.high"), "cgroup": ("memory.limit_in_bytes",)}


def memory_limit_bytes(root: str = "/") -> int | None:
    """Return the lowest limit on this process's memory, or None if none is known. Tests pass another ``root``."""
    return min([*host_memory_bytes(), *process_memory_bytes(), *_of_cgroups(Path(root))], default=None)


def sql_memory_bytes(configured_bytes: int, root: str = "/") -> int:
    """Return the memory limit for the SQL child process.

    The child shares the memory of the machine or cgroup with the node, so the default limit is capped at half of that
    memory. Resource limits (``ulimit``) are ignored, because they apply to each process separately.
    """
    if configured_bytes != SQL_MEMORY_BYTES:
        return configured_bytes
    halves = [limit // 2 for limit in (*host_memory_bytes(), *_of_cgroups(Path(root)))]
    return max(min([configured_bytes, *halves]), MIN_SQL_MEMORY_BYTES)


def _of_cgroups(root: Path) -> Iterator[int]:
    """Yield the limits of this process's cgroup and of its ancestors, each of which applies."""
    groups = {}
    for line in _read(root / "proc/self/cgroup").splitlines():  # "0::/a/b" in version 2, "4:memory:/a/b" in version 1
        controllers, _, path = line.partition(":")[2].partition(":")
        if not controllers or "memory" in controllers.split(","):
            groups["cgroup" if controllers else "cgroup2"] = PurePosixPath(path)
    for mount in parse_mounts(_read(root / "proc/self/mountinfo")):
        group = groups.get(mount.file_system)
        if group is None:
            continue
        # In a container, the root of the mount is often the container's own cgroup, whose name /proc/self/cgroup does
        # not show.
        below = group.relative_to(mount.root) if group.is_relative_to(mount.root) else PurePosixPath()
        top = root / mount.mount_point.lstrip("/")
        # Only version 1 reports the limit of ancestors that a container cannot see, such as an ECS task.
        if inherited := re.search(r"(?m)^hierarchical_memory_limit ([1-9]\d*)$", _read(top / below / "memory.stat")):
            yield int(inherited[1])
        for directory in (below, *below.parents):
            for name in _LIMIT_FILES[mount.file_system]:
                text = _read(top / directory / name).strip()
                if text.isdecimal() and int(text):  # "max" means that there is no limit
                    yield int(text)


def _read(path: Path) -> str:
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


# Returns freed memory to the operating system.


def return_free_memory() -> None:
    """Make glibc's malloc return its unused memory to the operating system. Do nothing with other C libraries.

    glibc keeps a heap for each thread, so memory that one thread has freed is otherwise not reused by another. This
    changes no setting of the process.
    """
    libc = system.c_library()
    if hasattr(libc, "malloc_trim"):
        libc.malloc_trim(0)
