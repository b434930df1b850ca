"""Tests the default cluster key, which all nodes of one user on one host share automatically."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tauraft.errors import DataDirectoryError
from tauraft.storage.user_key import user_key


def test_concurrent_callers_get_the_same_user_key(tmp_path: Path) -> None:
    environment = {"TAURAFT_STATE_DIR": str(tmp_path / "state")}
    with ThreadPoolExecutor(8) as threads:
        keys = set(threads.map(lambda _: user_key(environment), range(40)))
    assert [len(key) for key in keys] == [32]
    assert [path.name for path in (tmp_path / "state").iterdir()] == ["key"]
    assert (tmp_path / "state" / "key").stat().st_mode & 0o777 == 0o600
    assert {user_key({"TAURAFT_STATE_DIR": str(tmp_path / "other")})} != keys


def test_an_unusable_state_directory_suggests_setting_encryption_key(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(DataDirectoryError, match="set key_file or encryption_key on this user's nodes and clients"):
        user_key({"TAURAFT_STATE_DIR": str(tmp_path / "file" / "state")})


def make_readable(path: Path) -> None:
    path.chmod(0o640)


def make_short(path: Path) -> None:
    path.write_bytes(b"short")


def make_link(path: Path) -> None:
    path.rename(path.with_name("elsewhere"))
    path.symlink_to("elsewhere")


def make_open(path: Path) -> None:
    path.parent.chmod(0o777)


@pytest.mark.parametrize(
    ("spoil", "says"),
    [
        (make_readable, "no longer secret"),
        (make_short, "is not a valid key"),
        (make_link, "cannot be read"),
        (make_open, "chmod o-w"),
    ],
)
def test_an_exposed_or_invalid_key_file_is_refused(tmp_path: Path, spoil: Callable[[Path], None], says: str) -> None:
    environment = {"TAURAFT_STATE_DIR": str(tmp_path / "state")}
    user_key(environment)
    spoil(tmp_path / "state" / "key")
    with pytest.raises(DataDirectoryError, match=says):
        user_key(environment)


def test_the_state_directory_may_be_a_symbolic_link(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir(mode=0o700)
    (tmp_path / "link").symlink_to("real")
    assert user_key({"TAURAFT_STATE_DIR": str(tmp_path / "link")}) == (tmp_path / "real/key").read_bytes()
