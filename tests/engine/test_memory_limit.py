"""Tests that a process's memory limit is the lowest of the host's memory, its cgroup limits and its rlimits."""

from __future__ import annotations

import resource
from pathlib import Path

import pytest

from tauraft.engine.memory import memory_limit_bytes, sql_memory_bytes
from tauraft.limits import MIB

V2 = "30 24 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw\n"
V1 = "36 32 0:33 {} /sys/fs/cgroup/memory rw,relatime - cgroup cgroup rw,memory\n"
LIMIT, HIGHER = str(100 * MIB), str(200 * MIB)
STAT = f"rss 4096\nhierarchical_memory_limit {LIMIT}\nhierarchical_memsw_limit {HIGHER}"


def limit_with(root: Path, groups: str, mounts: str, files: dict[str, str]) -> int | None:
    texts = {"proc/self/cgroup": groups, "proc/self/mountinfo": mounts}
    for name, text in (texts | {f"sys/fs/cgroup/{name}": f"{text}\n" for name, text in files.items()}).items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return memory_limit_bytes(str(root))


@pytest.mark.parametrize(
    ("groups", "mounts", "files"),
    [
        ("0::/\n", V2, {"memory.max": LIMIT}),
        ("0::/a/b\n", V2, {"a/b/memory.max": "max", "a/memory.max": LIMIT, "memory.max": HIGHER}),
        ("0::/a\n", V2, {"a/memory.max": HIGHER, "a/memory.high": LIMIT, "other/memory.max": "1"}),
        ("5:cpu:/x\n4:memory:/a\n0::/\n", V1.format("/") + V2, {"memory/a/memory.limit_in_bytes": LIMIT}),
        ("4:memory:/docker/1f\n", V1.format("/docker/1f"), {"memory/memory.limit_in_bytes": LIMIT}),
        ("4:memory:/task/a\n", V1.format("/task/a"), {"memory/memory.stat": STAT}),
        ("4:memory:/task/a\n", V1.format("/task"), {"memory/a/memory.stat": STAT}),
        ("4:cpu,memory:/\n", V1.format("/docker/1f"), {"memory/memory.limit_in_bytes": LIMIT}),
    ],
)
def test_the_lowest_limit_of_the_cgroup_and_its_ancestors_applies(
    tmp_path: Path, groups: str, mounts: str, files: dict[str, str]
) -> None:
    assert limit_with(tmp_path, groups, mounts, files) == 100 * MIB


def test_without_a_readable_limit_the_memory_of_the_host_applies(tmp_path: Path) -> None:
    of_host = memory_limit_bytes(str(tmp_path))
    assert of_host is not None and of_host > 200 * MIB
    files = {"memory/memory.limit_in_bytes": "9223372036854771712", "memory.max": "?"}
    assert limit_with(tmp_path, "4:memory:/\n0::/\nnonsense\n", V1.format("/") + V2 + "x - cgroup2\n", files) == of_host


@pytest.mark.parametrize(("kind", "expected"), [(resource.RLIMIT_DATA, 200 * MIB), (resource.RLIMIT_AS, 100 * MIB)])
def test_resource_limits_apply(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: int, expected: int) -> None:
    unlimited = resource.RLIM_INFINITY
    monkeypatch.setattr(resource, "getrlimit", lambda asked: (200 * MIB if asked == kind else unlimited, unlimited))
    assert memory_limit_bytes(str(tmp_path)) == expected


@pytest.mark.parametrize(("cgroup", "configured", "expected"), [(800, 1024, 400), (300, 1024, 256), (800, 700, 700)])
def test_only_the_default_memory_of_sql_is_lowered_to_half_of_the_cgroup(
    tmp_path: Path, cgroup: int, configured: int, expected: int
) -> None:
    limit_with(tmp_path, "0::/\n", V2, {"memory.max": str(cgroup * MIB)})
    assert sql_memory_bytes(configured * MIB, str(tmp_path)) == expected * MIB
