"""Tests presence locks, by which the kernel reports whether the processes that use a data directory are alive."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest

from tauraft.storage import presence
from tauraft.storage.data_dir import DataDirectory
from tauraft.storage.presence import Presence, has_ended


@pytest.fixture
def path(tmp_path: Path) -> str:
    if sys.platform != "linux":
        pytest.skip("only Linux has locks of open files: elsewhere sessions end with their ttl")
    return DataDirectory.prepare(tmp_path / "node", "machine").path


def test_a_presence_ends_only_when_its_owner_closes_it(path: str) -> None:
    one, other = Presence(path, Random(1)), Presence(path, Random(2))
    assert one.name != other.name
    assert not has_ended(path, one.name), "also asked by the process that has it"
    other.close()
    other.close()
    assert has_ended(path, other.name)
    assert not has_ended(path, one.name)
    one.close()


def test_a_killed_process_has_ended_although_a_child_that_it_forked_lives(path: str) -> None:
    program = """
import os, sys, time
from random import Random
from tauraft.storage.presence import Presence
presence = Presence(sys.argv[1], Random(3))
if os.fork() == 0:
    print(presence.name, flush=True)
    sys.stdin.read()
    os._exit(0)
time.sleep(60)
"""
    process = subprocess.Popen(
        [sys.executable, "-c", program, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    with process:
        assert process.stdout is not None
        name = process.stdout.readline().strip()
        assert not has_ended(path, name)
        process.kill()
        process.wait()
        assert has_ended(path, name)


def test_has_ended_is_false_if_the_marker_file_was_replaced_by_a_copy(path: str) -> None:
    presence = Presence(path, Random(1))
    marker = os.path.join(path, "format")
    shutil.copy(marker, f"{marker}.copy")
    os.replace(f"{marker}.copy", marker)
    assert not has_ended(path, presence.name)
    presence.close()
    assert not has_ended(path, presence.name)


@pytest.mark.parametrize("name", ["", "nonsense", "1.2.3", "zz.1", "-1.-1", f"{1 << 70:x}.{1 << 70:x}"])
def test_has_ended_is_false_for_an_invalid_name(path: str, name: str) -> None:
    assert not has_ended(path, name)
    inode = f"{os.stat(os.path.join(path, 'format')).st_ino:x}"
    assert not has_ended(path, f"{inode}.{1 << 70:x}")


def test_a_presence_in_a_missing_directory_has_an_empty_name(tmp_path: Path) -> None:
    assert Presence(str(tmp_path / "none"), Random(1)).name == ""
    assert not has_ended(str(tmp_path / "none"), "1.1")


def test_on_macos_no_lock_is_taken_and_no_process_is_declared_dead(path: str, monkeypatch: pytest.MonkeyPatch) -> None:
    ended = Presence(path, Random(1))
    ended.close()
    assert has_ended(path, ended.name)
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr("tauraft.util.forks.in_child", lambda function: None)
    on_macos = runpy.run_path(presence.__file__)
    assert on_macos["Presence"](path, Random(2)).name == ""
    assert not on_macos["has_ended"](path, ended.name)
