"""The backup storage with fsspec's real S3, SFTP and FTP backends, against ``rclone serve`` on loopback.

These tests need rclone on the PATH, s3fs and paramiko. ``.ci/counterparts`` installs them.
"""

from __future__ import annotations

import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import fsspec
import pytest
import trio
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat

from tauraft.node.backups import shared_instance
from tauraft.node.backups.catalog import SIGN_FILE
from tauraft.node.backups.storage import BLOCK_BYTES, FsspecStorage, StorageProblem, read_sign
from tests.cluster.nodes import free_port
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.counterpart]


@pytest.fixture
def port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Choose the server's port, and keep the clients away from this host's credentials and from other endpoints."""
    port = free_port()
    (tmp_path / "served" / "bucket").mkdir(parents=True)
    for name in list(os.environ):
        if name.upper().startswith("AWS_") or name.upper().endswith("_PROXY"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("AWS_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "credentials"))
    monkeypatch.setitem(fsspec.config.conf, "s3", {"endpoint_url": f"http://127.0.0.1:{port}"})
    monkeypatch.setitem(fsspec.config.conf, "sftp", {"allow_agent": False, "look_for_keys": False})
    host_key = Ed25519PrivateKey.generate()
    public_key = host_key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
    (tmp_path / "host_key").write_bytes(host_key.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption()))
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh" / "known_hosts").write_text(f"[127.0.0.1]:{port} {public_key}\n")
    monkeypatch.setenv("HOME", str(tmp_path))
    return port


@contextmanager
def serving(scheme: str, directory: Path, port: int, secret: str = "dummy") -> Iterator[str]:
    """Run a server, and yield the URL of its bucket."""
    (directory / "credentials").write_text(f"[default]\naws_access_key_id=dummy-key\naws_secret_access_key={secret}\n")
    command = ["rclone", "serve", scheme, str(directory / "served"), "--addr", f"127.0.0.1:{port}"]
    command += ["--config", os.devnull, "--cache-dir", str(directory / "cache")]
    command += ["--auth-key", f"dummy-key,{secret}"] if scheme == "s3" else ["--user", "me", "--pass", secret]
    command += ["--authorized-keys", "", "--key", str(directory / "host_key")] if scheme == "sftp" else []

    def answers() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(answers, "the server listens")
            yield "s3://bucket" if scheme == "s3" else f"{scheme}://me:{secret}@127.0.0.1:{port}/bucket"
        finally:
            server.kill()


@pytest.mark.parametrize("scheme", ["s3", "sftp", "ftp"])
def test_one_node_sees_what_another_writes_concurrently(scheme: str, tmp_path: Path, port: int) -> None:
    async def main(writer: FsspecStorage, reader: FsspecStorage) -> None:
        assert await reader.list() == {} and await read_sign(reader) is None
        await writer.write(SIGN_FILE, [b"the first"])
        assert await reader.list() == {SIGN_FILE: 9}
        blocks, pieces = [os.urandom(BLOCK_BYTES), os.urandom(BLOCK_BYTES), b"end"], list[bytes]()
        async with trio.open_nursery() as tasks:
            tasks.start_soon(writer.write, "x.tar", blocks)
            for _ in range(5):
                await writer.write(SIGN_FILE, [b"next"])
                assert await read_sign(writer) == b"next"
        assert await reader.list() == {SIGN_FILE: 4, "x.tar": 2 * BLOCK_BYTES + 3}
        assert await reader.read("x.tar", pieces.append) and hash(b"".join(pieces)) == hash(b"".join(blocks))
        for _ in range(2):
            await writer.delete("x.tar")
        assert not await reader.read("x.tar", pieces.append)

    with serving(scheme, tmp_path, port) as url:
        trio.run(main, FsspecStorage(url, "/raft/a"), FsspecStorage(url, "/raft/a"))


@pytest.mark.parametrize(("scheme", "secret"), [("s3", "renewed"), ("sftp", "dummy"), ("ftp", "dummy")])
def test_only_one_request_fails_after_a_new_key_or_a_lost_connection(
    scheme: str, secret: str, tmp_path: Path, port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def main() -> None:
        with serving(scheme, tmp_path, port) as url:
            storage = FsspecStorage(url, "/raft/a")
            await storage.write(SIGN_FILE, [b"old"])
        with serving(scheme, tmp_path, port, secret):
            with pytest.raises(StorageProblem):
                await read_sign(storage)
            await storage.write(SIGN_FILE, [b"new"])
            assert await read_sign(storage) == b"new"

    monkeypatch.setattr(shared_instance, "SHORTEST_USE_S", 0)
    trio.run(main)


def replace_without_checksum(storage: FsspecStorage, directory: Path, name: str) -> None:
    """Leave rclone as it is in the middle of an overwrite: with the content b"new", and the checksum of b"old"."""
    trio.run(storage.write, name, [b"old"])
    (directory / "served" / "bucket" / "raft-a" / name).write_bytes(b"new")


def test_the_sign_is_readable_while_an_s3_server_has_its_previous_checksum(tmp_path: Path, port: int) -> None:
    with serving("s3", tmp_path, port) as url:
        storage = FsspecStorage(url, "/raft/a")
        replace_without_checksum(storage, tmp_path, SIGN_FILE)
        assert trio.run(read_sign, storage) == b"new"


def test_the_download_of_a_backup_fails_if_it_differs_from_its_s3_checksum(tmp_path: Path, port: int) -> None:
    with serving("s3", tmp_path, port) as url:
        storage = FsspecStorage(url, "/raft/a")
        replace_without_checksum(storage, tmp_path, "x.tar")
        with pytest.raises(StorageProblem, match="FlexibleChecksumError"):
            trio.run(storage.read, "x.tar", len)


def test_a_failed_sftp_request_leaves_no_connection_open(tmp_path: Path, port: int) -> None:
    with serving("sftp", tmp_path, port) as url:
        with pytest.raises(StorageProblem, match="FileNotFoundError"):
            trio.run(FsspecStorage(f"{url}/typo", "/raft/a").write, "x", [b""])
        wait_until(lambda: "paramiko" not in repr(threading.enumerate()), "paramiko's thread has ended")


def test_an_unknown_sftp_server_is_refused_until_it_is_added(tmp_path: Path, port: int) -> None:
    known_hosts = tmp_path / ".ssh" / "known_hosts"
    known_hosts.rename(tmp_path / "later")
    with serving("sftp", tmp_path, port) as url:
        storage = FsspecStorage(url, "/raft/a")
        with pytest.raises(StorageProblem, match=f"&& ssh-keyscan -p {port} 127.0.0.1 >> ~/.ssh/known_hosts`"):
            trio.run(storage.list)
        (tmp_path / "later").rename(known_hosts)
        assert trio.run(storage.list) == {}
