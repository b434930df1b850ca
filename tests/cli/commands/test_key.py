"""Tests `tauraft key`, which manages key files."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from tauraft.cli.main import root
from tauraft.keys import Rank, parse_keys


def run(*arguments: object) -> Result:
    return CliRunner().invoke(root, ["key", *map(str, arguments)])


def test_key_new_and_derive_write_private_files_and_derive_lower_ranks(tmp_path: Path) -> None:
    members, clients = tmp_path / "members.key", tmp_path / "clients.key"
    assert run("new", members).exit_code == run("derive", members, clients).exit_code == 0
    assert {path.stat().st_mode & 0o777 for path in (members, clients)} == {0o600}
    (key,) = parse_keys(members.read_bytes())
    assert key.rank is Rank.MEMBER
    assert parse_keys(clients.read_bytes()) == (key.derive(Rank.CLIENT),)
    assert run("derive", members, "-", "--rank", "operator").stdout_bytes.strip() == key.derive(Rank.OPERATOR).encode()
    assert run("show", clients).stdout == f"{key.name}  client\n"


def test_key_new_does_not_overwrite_an_existing_file(tmp_path: Path) -> None:
    file = tmp_path / "members.key"
    run("new", file)
    before = file.read_bytes()
    assert "exists" in run("new", file).stderr
    assert file.read_bytes() == before


@pytest.mark.parametrize("wrong", ["short", "client:00", ""])
def test_an_invalid_key_file_is_named_in_the_error(tmp_path: Path, wrong: str) -> None:
    file = tmp_path / "members.key"
    file.write_text(wrong)
    done = run("derive", file, "-")
    assert done.exit_code == 2 and f"{file} is not a valid key file: a key must be" in done.stderr


def test_key_rotate_refuses_a_client_key(tmp_path: Path) -> None:
    run("new", tmp_path / "members.key")
    run("derive", tmp_path / "members.key", tmp_path / "clients.key")
    before = (tmp_path / "clients.key").read_bytes()
    assert "only a member key can be rotated" in run("rotate", tmp_path / "clients.key").stderr
    assert (tmp_path / "clients.key").read_bytes() == before


def test_key_derive_refuses_a_higher_rank(tmp_path: Path) -> None:
    run("new", tmp_path / "members.key")
    run("derive", tmp_path / "members.key", tmp_path / "clients.key")
    done = run("derive", tmp_path / "clients.key", "-", "--rank", "operator")
    assert done.exit_code == 2 and "cannot be derived from a key of rank client" in done.stderr
