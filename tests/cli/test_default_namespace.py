"""Tests which namespace a command uses if it gets only a data directory."""

from pathlib import Path

import click
import pytest

from tauraft.cli import Target
from tauraft.storage.data_dir import encode_namespace


def directory_with(path: Path, *namespaces: str) -> str:
    for namespace in namespaces:
        (path / encode_namespace(namespace)).mkdir()
    return str(path)


def test_the_only_namespace_of_a_data_directory_is_the_default(tmp_path: Path) -> None:
    directory = directory_with(tmp_path, "/raft/My-shop/é")
    assert Target(data_dir=directory).required_namespace() == "/raft/My-shop/é"
    assert Target("/raft/other", directory).required_namespace() == "/raft/other"


@pytest.mark.parametrize(
    ("namespaces", "addresses"),
    [
        ([], ()),
        (["/raft/a", "/raft/b"], ()),
        (["/raft/" + "B" * 100], ()),
        (["/raft/a", "/raft/" + "B" * 100], ()),
        (["/raft/a"], ("127.0.0.1:1",)),
    ],
    ids=["none", "two", "a hashed name", "beside a hashed name", "another node"],
)
def test_an_uncertain_namespace_must_be_named(
    tmp_path: Path, namespaces: list[str], addresses: tuple[str, ...]
) -> None:
    with pytest.raises(click.UsageError, match="name the cluster"):
        Target(data_dir=directory_with(tmp_path, *namespaces), addresses=addresses).required_namespace()
