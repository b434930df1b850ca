"""`tauraft restore` and `tauraft recover` warn if the state does not fit its quota or the host's memory."""

from pathlib import Path

import pytest

from tauraft.engine import memory
from tauraft.limits import MIB
from tauraft.server.replica.maintenance import quota_keeper
from tests.node.single_host import Host

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("quota", "memory_bytes", "expected"),
    [
        ("auto", 1024 * MIB, []),
        ("auto", 64 * MIB, ["more than its quota", "more memory"]),
        (None, 64 * MIB, ["more memory"]),
        (100_000, 1024 * MIB, ["more than its quota"]),
    ],
)
def test_restore_and_recover_name_each_limit_that_the_state_exceeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, quota: object, memory_bytes: int, expected: list[str]
) -> None:
    old, new = Host(tmp_path / "old"), Host(tmp_path / "new")
    with old.open() as cluster:
        cluster.kv.put("large", bytes(300_000))
        cluster.set_quota(quota)
        (tmp_path / "backup.tar").write_bytes(b"".join(cluster.backup()))
    monkeypatch.setattr(quota_keeper, "MIN_CAPACITY_BYTES", 200_000)
    monkeypatch.setattr(memory, "host_memory_bytes", lambda: [memory_bytes])
    for done in (new.run("restore", tmp_path / "backup.tar"), old.run("recover", "--yes")):
        assert len(done["warnings"]) == len(expected)
        assert all(part in text for part, text in zip(expected, done["warnings"], strict=True))
