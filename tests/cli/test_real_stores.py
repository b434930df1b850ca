"""Backups to rclone's servers, SeaweedFS, WsgiDAV and Azure's emulator, on loopback and with dummy credentials.

The clients run in their own processes. They and WsgiDAV may be in the directory ``S3FS_PACKAGES``. sshfs displaces
paramiko, so it must be in its own directory, ``SSHFS_PACKAGES``. `make soak` installs everything.
"""

import json
import os
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.cluster.nodes import free_port
from tests.polling import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(400)]

PRELUDE = """
import os, signal, sys, threading, fsspec, trio
from tauraft.cli.files import written
from tauraft.node.backups.catalog import SIGN_FILE
from tauraft.node.backups.storage import FsspecStorage
signal.signal(signal.SIGINT, signal.default_int_handler)
url = sys.argv[1]
files, folder = fsspec.core.url_to_fs(url)
"""
MANUAL = "with written(f'{url}/app.tar') as out:\n    out.writelines([b'a' * 100_000] * 3)\n"
AUTOMATIC = "storage = FsspecStorage(url, '/raft/a'); trio.run(storage.list); trio.run(storage.write, 'x', [b'x'])"
CTRL_C = (
    "    threading.Timer(1, os.kill, (os.getpid(), signal.SIGINT)).start()\n    while True: out.write(bytes(1 << 20))"
)
CHECK = "files.get_file(f'{folder}/app.tar', 'copy'); assert open('copy', 'rb').read() == b'a' * 300_000"


class Store:
    """One server with a bucket, and the environment of its clients, which has none of this host's credentials."""

    prelude = PRELUDE

    def __init__(self, directory, stack):
        self.directory, self.stack, self.port, self.url = directory, stack, free_port(), "s3://bucket"
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "PYTHONPATH": os.environ.get("S3FS_PACKAGES") or os.environ.get("PYTHONPATH", ""),
            "AWS_ACCESS_KEY_ID": "dummy-key",
            "AWS_SECRET_ACCESS_KEY": "dummy-secret",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.port}",
            "AZURITE_ACCOUNTS": "dummy:ZHVtbXk=",
            "AZURE_STORAGE_CONNECTION_STRING": "DefaultEndpointsProtocol=http;AccountName=dummy;AccountKey=ZHVtbXk=;"
            f"BlobEndpoint=http://127.0.0.1:{self.port}/dummy",
            "FSSPEC_SFTP": json.dumps({"allow_agent": False, "look_for_keys": False}),
        }
        (directory / "served").mkdir()

    def start(self, kind):
        command = self._prepare(kind).split()
        server = self.stack.enter_context(subprocess.Popen(command, cwd=self.directory, env=self.environment))
        self.stack.callback(server.kill)
        wait_until(self._listens, "the server listens", timeout_s=120)
        assert not self.error_of("files.mkdir(folder)")

    def error_of(self, source, url=None):
        """Run a client, and return its error output, or "" if it succeeds."""
        command = [sys.executable, "-c", self.prelude + source, url or self.url]
        done = subprocess.run(command, cwd=self.directory, env=self.environment, capture_output=True, text=True)
        return f"exit {done.returncode}: {done.stderr}" if done.returncode else ""

    def _prepare(self, kind):
        """Set up the clients for one kind of server, and return its command."""
        if kind == "azure":
            self.url = "az://bucket"
            return f"azurite-blob --blobHost 127.0.0.1 --blobPort {self.port} --disableTelemetry --skipApiVersionCheck"
        if kind == "seaweedfs":
            admin = {
                "name": "me",
                "credentials": [{"accessKey": "dummy-key", "secretKey": "dummy-secret"}],
                "actions": ["Admin"],
            }
            (self.directory / "s3.json").write_text(json.dumps({"identities": [admin]}))
            ports = [
                f"-{part}.port{end}={free_port()}" for part in ("master", "volume", "filer") for end in ("", ".grpc")
            ]
            return (
                "weed server -dir=served -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false -volume.max=30 "
                "-master.volumeSizeLimitMB=64 -filer.localSocket=filer.sock -s3 -s3.config=s3.json -s3.port.iceberg=0 "
                f"-s3.localSocket=s3.sock -s3.port={self.port} -s3.port.grpc={free_port()} {' '.join(ports)}"
            )
        options = f"served --addr 127.0.0.1:{self.port} --config {os.devnull}"
        if kind in ("webdav", "wsgidav"):
            self.url = "webdav://bucket"
            self.environment["FSSPEC_WEBDAV"] = json.dumps({"base_url": f"http://127.0.0.1:{self.port}"})
            if kind == "webdav":
                return f"rclone serve webdav {options}"
            options = f"--host 127.0.0.1 --port {self.port} --root served --auth anonymous --no-config"
            return f"{sys.executable} -m wsgidav.server.server_cli {options}"
        if kind == "sshfs":
            kind = "sftp"
            self.environment.update(PYTHONPATH=os.environ["SSHFS_PACKAGES"], FSSPEC_SFTP="{}")
        if kind in ("sftp", "ftp"):
            self.url = f"{kind}://me:dummy@127.0.0.1:{self.port}/bucket"
            return f"rclone serve {kind} {options} --user me --pass dummy"
        request = "openssl req -x509 -newkey rsa:2048 -nodes -keyout key.pem -out cert.pem -subj /CN=127.0.0.1"
        subprocess.run([*request.split(), "-addext", "subjectAltName=IP:127.0.0.1"], cwd=self.directory, check=True)
        self.environment.update(AWS_ENDPOINT_URL=f"https://127.0.0.1:{self.port}", AWS_CA_BUNDLE="cert.pem")
        return f"rclone serve s3 {options} --auth-key dummy-key,dummy-secret --cert cert.pem --key key.pem"

    def _listens(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


@pytest.fixture
def store(tmp_path):
    with ExitStack() as stack:
        yield Store(tmp_path, stack)


@pytest.mark.parametrize("kind", ["seaweedfs", "azure", "sftp", "sshfs", "ftp", "webdav", "wsgidav"])
def test_only_a_complete_upload_replaces_its_predecessor(store, kind):
    store.start(kind)
    other = MANUAL.replace("b'a'", "b'other'")
    assert not store.error_of(other + MANUAL)
    assert "the member died" in store.error_of(other + "    raise OSError('the member died')")
    assert not store.error_of("assert len(files.ls(folder)) == 1")
    assert "KeyboardInterrupt" in store.error_of(other + CTRL_C)
    assert "exit -9" in store.error_of(other + "    os.kill(os.getpid(), signal.SIGKILL)")
    assert not store.error_of(CHECK)


@pytest.mark.parametrize("kind", ["sshfs", "webdav", "wsgidav"])
def test_a_folder_is_not_replaced_by_a_backup(store, kind):
    store.start(kind)
    assert not store.error_of(MANUAL)
    assert "this is a folder" in store.error_of("with written(url): pass")
    assert not store.error_of(CHECK)


@pytest.mark.parametrize("kind", ["webdav", "wsgidav"])
def test_automatic_backups_can_list_write_read_and_delete_on_webdav(store, kind):
    store.start(kind)
    assert not store.error_of(f"""{AUTOMATIC}
for name in SIGN_FILE, 'a.tar':
    assert not trio.run(storage.read, name, print)
    for data in b'old', os.urandom(9 << 20):
        trio.run(storage.write, name, [data])
    assert trio.run(storage.list) == {{'x': 1, name: len(data)}}
    assert trio.run(storage.read, name, (pieces := []).append) and b''.join(pieces) == data
    for _ in range(2):
        trio.run(storage.delete, name)
""")


def test_automatic_backups_name_sshfs_as_the_cause_and_the_manuals_remedy_works(store):
    store.start("sshfs")
    assert "the package sshfs" in store.error_of(AUTOMATIC)
    store.environment["PYTHONPATH"] += os.pathsep + os.environ.get("S3FS_PACKAGES", "")
    remedy = 'fsspec.register_implementation("sftp", "fsspec.implementations.sftp.SFTPFileSystem", clobber=True)'
    store.prelude = PRELUDE.replace("url = ", f"{remedy}\nurl = ")
    assert not store.error_of(AUTOMATIC)


@pytest.mark.parametrize("kind", ["seaweedfs", "https", "azure"])
def test_a_mistyped_bucket_is_reported_and_not_created(store, kind):
    store.start(kind)
    for source in MANUAL, AUTOMATIC:
        assert "check the bucket's name" in store.error_of(source, f"{store.url}-typo")
    assert not store.error_of("assert len(files.ls('')) == 1; trio.run(FsspecStorage(url, '/raft/a').list)")


def test_the_advice_for_a_store_that_refuses_checksums_over_https_works(store):
    store.start("https")
    for source in MANUAL, AUTOMATIC:
        assert "AWS_REQUEST_CHECKSUM_CALCULATION=when_required" in store.error_of(source)
    store.environment["AWS_REQUEST_CHECKSUM_CALCULATION"] = "when_required"
    for source in MANUAL, AUTOMATIC, CHECK:
        assert not store.error_of(source)
