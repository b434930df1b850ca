"""Tests that the history of real members with automatic backups survives their clean restarts."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from typing import Any

import pytest
import trio

import tauraft
from tauraft.node.backups.writer import BackupWriter

PRICES = "SELECT value ->> 'value' FROM history WHERE key = 'price' ORDER BY revision"


def fill_disk(patch: pytest.MonkeyPatch) -> None:
    """Leave space for a new history file and a snapshot, but not for the changes of the price."""
    write = os.pwrite

    def write_part(descriptor: int, data: Any, offset: int) -> int:
        if b'\t"price"\t' in bytes(data):
            write(descriptor, b"torn", offset)
            raise OSError(errno.ENOSPC, "No space left on device")
        return write(descriptor, data, offset)

    patch.setattr(os, "pwrite", write_part)


@pytest.mark.parametrize("is_disk_full", [False, True])
def test_history_survives_a_final_backup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_disk_full: bool) -> None:
    async def rest(writer: BackupWriter, *, is_final: bool = False) -> Any:
        return await (back_up(writer, is_final=True) if is_final else trio.sleep_forever())

    back_up = BackupWriter._back_up
    monkeypatch.setattr(BackupWriter, "_back_up", rest)  # a periodic backup would write the history too
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    (tmp_path / "backups").mkdir()
    options: dict[str, Any] = {"data_dir": tmp_path / "data", "backup_url": f"{tmp_path}/backups", "expect": 1}
    with pytest.MonkeyPatch.context() as patch, tauraft.Cluster("/raft/shop", preset="local", **options) as cluster:
        then = cluster.kv.put("price", "10")
        cluster.kv.put("price", "20")
        if is_disk_full:
            fill_disk(patch)
    (live,) = tmp_path.rglob("history-*.tsv")
    assert not live.read_bytes().endswith(b"torn")
    with tauraft.Cluster("/raft/shop", preset="local", timeout=60, **options) as cluster:
        assert cluster.sql(PRICES).rows == (("10",), ("20",))
        assert cluster.as_of(revision=then).sql("SELECT value FROM kv").rows == ((b"10",),)
