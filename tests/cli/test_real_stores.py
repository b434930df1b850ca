"""Backups to rclone's servers, SeaweedFS, WsgiDAV, asyncssh and Azure's emulator, on loopback and with dummy credentials.

The clients run in their own processes. They and WsgiDAV may be in the directory ``S3FS_PACKAGES``. sshfs displaces
paramiko, so it must be in its own directory, ``SSHFS_PACKAGES``. ``LOWEST_FSSPEC_PACKAGES`` has the lowest fsspec that
pyproject.toml allows. `make soak` installs everything.
"""

import json
import os
import re
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest

from tests.backup_stores import servers
from tests.cluster.nodes import free_port
from tests.polling import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.timeout(400)]

PRELUDE = """
import os, signal, sys, threading, fsspec, trio
from tauraft.backup_stores.opening import open_store
from tauraft.cli.files import written
from tauraft.node.backups.catalog import SIGN_FILE
from tauraft.node.backups.storage import FsspecStorage
signal.signal(signal.SIGINT, signal.default_int_handler)
url = sys.argv[1]
"""
OPEN = "files, folder = open_store(url)\n"
MANUAL = "with written(f'{url}/app.tar') as out:\n    out.writelines([b'a' * 100_000] * 3)\n"
AUTOMATIC = "storage = FsspecStorage(url, '/raft/a'); trio.run(storage.list); trio.run(storage.write, 'x', [b'x'])"
CTRL_C = (
    "    threading.Timer(1, os.kill, (os.getpid(), signal.SIGINT)).start()\n    while True: out.write(bytes(1 << 20))"
)
CHECK = "files.get_file(f'{folder}/app.tar', 'copy'); assert open('copy', 'rb').read() == b'a' * 300_000"


class Store:
    """One server with a bucket, and the environment of its clients, which has none of this host's credentials."""

    prelude = PRELUDE + OPEN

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
        self.known_hosts = directory / ".ssh" / "known_hosts"
        (directory / "served").mkdir()

    def start(self, kind):
        command = self._prepare(kind).split()
        environment = self.environment | ({"PYTHONPATH": os.environ["SSHFS_PACKAGES"]} if kind == "asyncssh" else {})
        server = self.stack.enter_context(subprocess.Popen(command, cwd=self.directory, env=environment))
        self.stack.callback(server.kill)
        wait_until(self._listens, "the server listens", timeout_s=120)
        if self.url.startswith("sftp://"):
            self.known_hosts.parent.mkdir()
            self.run(f"ssh-keyscan -p {self.port} 127.0.0.1 >> ~/.ssh/known_hosts")
        assert not self.error_of("files.mkdir(folder)")

    def run(self, command):
        subprocess.run(command, shell=True, env=self.environment, check=True)

    def use_client(self, client):
        """Choose the packages of the SFTP clients."""
        if client == "sshfs":
            self.environment.update(PYTHONPATH=os.environ["SSHFS_PACKAGES"], FSSPEC_SFTP="{}")
        elif client == "lowest fsspec":
            paths = os.environ["LOWEST_FSSPEC_PACKAGES"], self.environment["PYTHONPATH"]
            self.environment["PYTHONPATH"] = os.pathsep.join(paths)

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
        if kind == "asyncssh":
            self.url = f"sftp://me:{servers.PASSWORD}@127.0.0.1:{self.port}/bucket"
            return f"{sys.executable} {servers.__file__} sftp {self.port}"
        if kind == "wsgidav with a login":
            self.url = "webdav://bucket"
            settings = {"base_url": f"http://127.0.0.1:{self.port}", "auth": ["me", servers.PASSWORD]}
            self.environment["FSSPEC_WEBDAV"] = json.dumps(settings)
            return f"{sys.executable} {servers.__file__} webdav {self.port}"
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
            self.use_client("sshfs")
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
    store.prelude = f"{PRELUDE}{remedy}\n"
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


SFTP_CLIENTS = {"paramiko": [MANUAL, AUTOMATIC], "lowest fsspec": [MANUAL, AUTOMATIC], "sshfs": [MANUAL]}


@pytest.fixture(params=SFTP_CLIENTS)
def sftp_sources(store, request):
    """Start an SFTP server, and return the programs that write to it with one kind of client."""
    store.start("asyncssh")
    store.use_client(request.param)
    store.prelude = PRELUDE
    (store.directory / "login").unlink()
    return SFTP_CLIENTS[request.param]


@pytest.mark.parametrize("lines", ["", "{name} {other}", "{name} {ours}\n@revoked * {ours}", "elsewhere {ours}"])
def test_an_sftp_server_that_ssh_refuses_gets_no_login(store, sftp_sources, lines):
    store.run("ssh-keygen -q -t ed25519 -N '' -f ~/other")
    ours, other = ((store.directory / f"{name}.pub").read_text().strip() for name in ("ssh-ed25519", "other"))
    store.known_hosts.write_text(lines.format(name=f"[127.0.0.1]:{store.port}", ours=ours, other=other))
    for source in sftp_sources:
        error = store.error_of(source)
        assert "known_hosts" in error and servers.PASSWORD not in error
    assert not (store.directory / "login").exists()


def test_the_command_in_the_refusal_of_an_unknown_sftp_server_adds_it(store, sftp_sources):
    store.known_hosts.unlink()
    store.known_hosts.parent.rmdir()
    command = re.findall("`([^`]*ssh-keyscan -p .*?)`", store.error_of(MANUAL))[-1]
    store.run(command.replace("PORT HOST", f"{store.port} 127.0.0.1"))
    for source in sftp_sources:
        assert not store.error_of(source)


def test_an_sftp_server_is_asked_for_the_key_that_a_hashed_line_lists(store, sftp_sources):
    store.run(f"ssh-keyscan -H -t rsa -p {store.port} 127.0.0.1 > ~/.ssh/known_hosts")
    for source in sftp_sources:
        assert not store.error_of(source)


def test_an_sftp_server_is_accepted_by_a_pattern_beside_lines_with_markers(store, sftp_sources):
    store.run("ssh-keygen -q -t ed25519 -N '' -f ~/other")
    ours, other = ((store.directory / f"{name}.pub").read_text().strip() for name in ("ssh-ed25519", "other"))
    store.known_hosts.write_text(
        f"@revoked * {other}\n@cert-authority *.test {other}\n[127.0.0.*]:{store.port} {ours}\n"
    )
    for source in sftp_sources:
        assert not store.error_of(source)


def test_a_finished_sftp_backup_is_private(store, sftp_sources):
    for source in sftp_sources:
        assert not store.error_of(source)
    modes = [path.stat().st_mode & 0o777 for path in (store.directory / "served").rglob("*") if path.is_file()]
    assert modes == [0o600] * len(sftp_sources)


def test_a_link_on_an_sftp_server_is_refused(store, sftp_sources):
    (link := store.directory / "served" / "bucket" / "app.tar").symlink_to("earlier.tar")
    assert "is a symbolic link" in store.error_of(MANUAL)
    assert link.is_symlink()


def test_a_users_own_policy_decides_about_an_unknown_sftp_server(store):
    store.start("asyncssh")
    store.known_hosts.unlink()
    store.environment["FSSPEC_SFTP_HOST_KEY_POLICY"] = "auto_add"
    assert not store.error_of(MANUAL)


@pytest.mark.parametrize("kind", ["asyncssh", "wsgidav with a login", "seaweedfs"])
def test_a_program_backs_up_to_a_url_and_leaves_no_ssh_connection_open(store, kind):
    store.start(kind)
    store.prelude = PRELUDE
    assert not store.error_of("""
import tauraft, tarfile, time
async def main():
    async with tauraft.AsyncCluster('/raft/a', expect=1, discovery=[]) as cluster:
        return await cluster.backup(f'{url}/app.tar')
size_bytes = trio.run(main)
for thread in threading.enumerate():
    if 'paramiko' in repr(thread):
        thread.join(10)
        assert not thread.is_alive()
files, folder = open_store(url)
files.get_file(f'{folder}/app.tar', 'copy')
assert os.path.getsize('copy') == size_bytes and tarfile.is_tarfile('copy')
""")


@pytest.mark.parametrize("client", ["locked fsspec", "lowest fsspec"])
@pytest.mark.parametrize("password", [servers.PASSWORD, "mistyped-horse"])
@pytest.mark.parametrize(
    "variables",
    [
        {"FSSPEC_WEBDAV": '{"base_url": "http://me:PASSWORD@HOST"}'},
        {"FSSPEC_WEBDAV": '{"base_url": "http://HOST", "auth": ["me", "PASSWORD"]}'},
        {"FSSPEC_DAV_BASE_URL": "http://HOST", "FSSPEC_DAV_AUTH": '["me", "PASSWORD"]'},
    ],
    ids=["in the URL", "as a list", "in its own variable"],
)
def test_a_webdav_password_is_sent_but_never_logged(store, variables, password, client):
    store.start("wsgidav with a login")
    store.use_client(client)
    del store.environment["FSSPEC_WEBDAV"]
    for name, text in variables.items():
        store.environment[name] = text.replace("HOST", f"127.0.0.1:{store.port}").replace("PASSWORD", password)
    for source in MANUAL, AUTOMATIC:
        error = store.error_of(f"import logging; logging.basicConfig(level=0, filename='log')\n{source}")
        assert "401" in error if password != servers.PASSWORD else not error
        assert password not in error
    log = (store.directory / "log").read_text()
    assert "HTTP Request" in log and password not in log


def test_a_webdav_server_may_answer_slowly(store):
    store.start("wsgidav with a login")
    assert not store.error_of(MANUAL.replace("app.tar", "slow-answer.tar"))
    assert not store.error_of(AUTOMATIC.replace("'x', ", "'slow-answer.tar', "))


def test_a_long_webdav_upload_that_makes_progress_does_not_count_as_stalled(store):
    store.start("wsgidav with a login")
    assert not store.error_of(f"""
sys.modules[FsspecStorage.__module__].STALL_S = 5
trio.run(FsspecStorage(url, '/raft/a').write, 'slow-link.tar', [bytes({servers.SLOW_BYTES_PER_S})] * 10)
""")


def test_a_longer_webdav_timeout_also_applies_to_automatic_backups(store):
    store.start("wsgidav with a login")
    source = "sys.modules[FsspecStorage.__module__].STALL_S = 3\n" + AUTOMATIC.replace("'x', ", "'slow-answer.tar', ")
    assert "no answer within 3 s" in store.error_of(source)
    store.environment["FSSPEC_WEBDAV_TIMEOUT"] = "30"
    assert not store.error_of(source.replace("answer.tar", "answer-2.tar"))
