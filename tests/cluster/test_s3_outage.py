"""A node whose bucket refuses its requests, with real s3fs and a small server on loopback.

These tests need Linux and s3fs, which may be in the directory ``S3FS_PACKAGES``. The CI scripts install it.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.counterpart]

REASON = "The access key has been revoked"
MEMBER = "tauraft.Cluster('/raft/test', data_dir='data', expect=1).start()"
NODES = {
    "up": ["-m", "tauraft", "up", "/raft/test", "--data-dir", "data"],
    # Python makes a full collection only after the heap has grown by a quarter.
    "application": ["-c", f"import tauraft; heap = [[] for _ in range(2_000_000)]; {MEMBER}.wait_until_stopped()"],
}
HELPER = "[default]\ncredential_process = /bin/cat keys.json\n"
ROLE = """
[default]
role_arn = arn:aws:iam::000000000000:role/dummy
source_profile = user
[user]
aws_access_key_id = dummy-user
aws_secret_access_key = dummy
"""


class Bucket(ThreadingHTTPServer):
    """Answers every request to S3 with 403, and records the last access key. It also plays the token service of a role."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Refusal)
        self.authorization, self.requests = "", 0
        self.key_file = directory / "keys.json"  # what the helper program and the token service return
        self._directory = directory
        self.issue_key("dummy-revoked")

    def issue_key(self, key: str) -> None:
        (self._directory / "next").write_text(f"[default]\naws_access_key_id={key}\naws_secret_access_key=dummy\n")
        (self._directory / "next").replace(self._directory / "credentials")

    @contextmanager
    def python(self, *arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run Python in an environment that has only this server and its dummy credentials."""
        variables |= {
            "PYTHONPATH": os.environ.get("S3FS_PACKAGES") or os.environ.get("PYTHONPATH", ""),
            "HOME": str(self._directory),
            "TAURAFT_STATE_DIR": str(self._directory / "state"),
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}",
            "FSSPEC_S3_ENDPOINT_URL": f"http://127.0.0.1:{self.server_port}",
            "AWS_SHARED_CREDENTIALS_FILE": str(self._directory / "credentials"),
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
        with subprocess.Popen([sys.executable, *arguments], cwd=self._directory, env=variables) as process:
            try:
                yield process
            finally:
                process.kill()


class _Refusal(BaseHTTPRequestHandler):
    server: Bucket
    protocol_version = "HTTP/1.1"

    def handle(self) -> None:
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        if self.rfile.read(int(self.headers.get("Content-Length", 0))).startswith(b"Action=AssumeRole"):
            keys = json.loads(self.server.key_file.read_text())
            fields = "".join(f"<{name}>{value}</{name}>" for name, value in keys.items())
            self._answer(200, f"<R><AssumeRoleResult><Credentials>{fields}</Credentials></AssumeRoleResult></R>")
            return
        self.server.authorization = self.headers["Authorization"]
        self.server.requests += 1
        self._answer(403, f"<Error><Code>InvalidAccessKeyId</Code><Message>{REASON}</Message></Error>")

    def _answer(self, status: int, text: str) -> None:
        body = text.encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    do_HEAD = do_PUT = do_POST = do_GET


@pytest.fixture
def bucket(tmp_path: Path) -> Iterator[Bucket]:
    with Bucket(tmp_path) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


def resident_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") / 2**20


@pytest.mark.soak
@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("kind", NODES)
def test_ten_minutes_of_refusals_add_little_memory_and_a_new_key_is_then_used(bucket: Bucket, kind: str) -> None:
    with bucket.python("-c", f"import tauraft; {MEMBER}.kv.put('key', 'value')") as first:
        assert first.wait(120) == 0
    with bucket.python(*NODES[kind], TAURAFT_BACKUP_URL="s3://bucket/app") as node:
        wait_until(lambda: bucket.requests >= 3, "the node uses the bucket", timeout_s=240)
        sizes_mib = [resident_mib(node.pid)]
        for _ in range(60):
            time.sleep(10)
            sizes_mib.append(resident_mib(node.pid))
        print(f"{bucket.requests} refusals; MiB at each minute: {[round(size) for size in sizes_mib[::6]]}")
        assert max(sizes_mib) - sizes_mib[0] < 30
        bucket.issue_key("dummy-renewed")
        wait_until(lambda: "dummy-renewed" in bucket.authorization, "the node uses the new key", timeout_s=30)


@pytest.mark.timeout(400)
def test_refused_requests_give_the_reason_and_leave_little_to_the_garbage_collector(bucket: Bucket) -> None:
    source = f"""
import gc, os, trio
from tauraft.node.backups.storage import FsspecStorage, StorageProblem, read_sign

async def main():
    storage, sizes_mib = FsspecStorage("s3://bucket/app", "/raft/test"), []
    for _ in range(16):
        storage.hurry()
        for request in read_sign(storage), storage.write("x.tar", [os.urandom(1 << 20)] * 6):
            try:
                await request
            except StorageProblem as problem:
                assert {REASON!r} in str(problem), problem
        sizes_mib.append(int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGESIZE") >> 20)
    print(sizes_mib)
    assert sizes_mib[-1] - sizes_mib[3] < 60  # each round would otherwise add at least 6 MiB

import s3fs
gc.disable()
trio.run(main)
"""
    with bucket.python("-c", source) as program:
        assert program.wait(300) == 0


RENEWAL = """
import contextlib, json, os, pathlib, sys
from tauraft.node.backups import s3_session, shared_instance

def issue(key):
    keys = {"AccessKeyId": key, "SecretAccessKey": "dummy", "SessionToken": "dummy", "Expiration": "2200-01-01T00:00:00Z"}
    pathlib.Path("keys.json").write_text(json.dumps({"Version": 1, **keys}))

def fail_at(now_s):
    used.append(shared.open(now_s)[0])
    with contextlib.suppress(Exception):
        used[-1].cat_file("bucket/app/file")
    shared.has_failed = True
    return int(open("/proc/self/statm").read().split()[1]) * os.sysconf("SC_PAGESIZE") >> 20

s3_session.SEARCH_TIMEOUT_S = 120
shared, used, outage_s = shared_instance.SharedInstance("s3://bucket/app"), [], int(sys.argv[1])
heap = [[] for _ in range(outage_s * 3_000)]  # this makes full collections rare
issue("dummy-revoked")
sizes_mib = [fail_at(now_s) for now_s in range(0, outage_s, 5)]
issue("dummy-renewed")
pathlib.Path(".boto").write_text("[Credentials]\\naws_access_key_id=dummy-renewed\\naws_secret_access_key=dummy")
fail_at(outage_s)
print(sizes_mib[::12])
assert sizes_mib[-1] - sizes_mib[0] < 30
"""


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("profile", "outage_s"),
    [
        pytest.param(HELPER, 10, id="helper"),
        pytest.param(HELPER, 600, id="helper-long", marks=pytest.mark.soak),
        pytest.param(ROLE, 600, id="role-long", marks=pytest.mark.soak),
        pytest.param("", 600, id="no-keys-long", marks=pytest.mark.soak),
    ],
)
def test_keys_that_are_renewed_out_of_sight_are_used_within_seconds(
    bucket: Bucket, tmp_path: Path, profile: str, outage_s: int
) -> None:
    (tmp_path / "credentials").write_text(profile)
    with bucket.python("-c", RENEWAL, str(outage_s)) as program:
        assert program.wait(300) == 0
    assert "dummy-renewed" in bucket.authorization
