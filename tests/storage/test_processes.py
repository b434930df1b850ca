"""A pid from a file cannot be trusted on its own: in another container it means a different process, or none."""

from __future__ import annotations

import fcntl
import os
import sys
from pathlib import Path

import pytest

from tauraft.storage.data_dir import why_holder_is_away
from tauraft.storage.processes import locks
from tests.storage.data_directories import prepare


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells who has a lock")
def test_a_recorded_pid_counts_as_the_holder_only_if_it_has_the_lock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = prepare(tmp_path)
    assert directory.try_lock()
    lock = str(tmp_path / "lock")
    assert locks(os.getpid(), lock) and not locks(os.getppid(), lock)
    monkeypatch.setattr("tauraft.storage.data_dir.is_stopped", lambda pid: True)
    assert f"process {os.getpid()}" in why_holder_is_away(str(tmp_path))
    (tmp_path / "lock").write_text(f"{os.getppid()}\n")  # as if a process in another container had written its pid
    assert why_holder_is_away(str(tmp_path)) == ""
    directory.close()
    with open(lock) as other:
        fcntl.flock(other, fcntl.LOCK_SH)
        assert locks(os.getpid(), lock)
