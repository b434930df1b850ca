"""Three voters with little memory survive being filled to their default quota, restarted, emptied and filled again."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import count
from pathlib import Path

import pytest

import tauraft
from tests.cluster.acme_notes import AddNotes, DropNotes, Note
from tests.cluster.harness import Processes, Worker
from tests.cluster.nodes import free_port
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.alone, pytest.mark.timeout(1_800)]

NAMESPACE = "/raft/capped"
CAP_BYTES = 500_000_000
SMALL_CAP_BYTES = 400 << 20  # close to the smallest memory size at which the quota is a quarter of the memory
PATIENCE_S = 240.0
# The limit is set before a new interpreter starts, so that it covers everything that the node ever allocates.
CAPPED = """
import os, resource, sys
resource.setrlimit(resource.RLIMIT_DATA, ({cap_bytes}, {cap_bytes}))
os.execv(sys.executable, [sys.executable, "-m", "tauraft", *sys.argv[1:]])
"""


@dataclass(frozen=True)
class Data:
    """One kind of data. ``add`` stores the values under a batch number, and ``empty`` removes everything."""

    fsm: str
    add: Callable[[tauraft.Client, int, list[bytes]], object]
    empty: Callable[[tauraft.Client], object]


def add_keys(client: tauraft.Client, batch: int, values: list[bytes]) -> None:
    with client.kv.batch() as writes:
        for place, value in enumerate(values):
            writes.put(f"data/{batch}/{place}", value)


def add_notes(client: tauraft.Client, batch: int, values: list[bytes]) -> None:
    client.submit(AddNotes(tuple(Note(value, tuple(f"{batch}-{tag}" for tag in range(40))) for value in values)))


def drop_notes(client: tauraft.Client) -> None:
    while client.submit(DropNotes(1_000)):
        pass


def empty_queue(client: tauraft.Client) -> None:
    queue = client.queue("mail")
    for claim in queue.claim_many(200, visibility=PATIENCE_S):
        claim.ack()
    queue.purge()


KINDS = {
    "keys": Data("tauraft.kv", add_keys, lambda client: client.kv.delete(prefix="data/", in_parts=True)),
    "queue": Data("tauraft.queues", lambda client, _, values: client.queue("mail").put_many(values), empty_queue),
    "table": Data("acme.notes", add_notes, drop_notes),
}


class Voters:
    """Three capped `tauraft up` processes, which keep their ports across restarts."""

    def __init__(self, processes: Processes, cap_bytes: int) -> None:
        self._processes = processes
        self._script = CAPPED.format(cap_bytes=cap_bytes)
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(3)]
        self.workers: list[Worker] = []
        self.peak_bytes = 0

    def start(self) -> None:
        self.workers = [
            self._processes.script(
                self._script, "up", NAMESPACE, "--data-dir", str(self._directory(number)), "--listen", address,
                "--expect", "3", "--plugin", "tests.cluster.acme_notes:Notes",
                *[f"--peer={other}" for other in self.addresses if other != address],
            )
            for number, address in enumerate(self.addresses)
        ]  # fmt: skip

    def client(self, session_ttl: float = PATIENCE_S) -> closing[tauraft.Client]:
        return closing(tauraft.Client(NAMESPACE, self.addresses, timeout=60, session_ttl=session_ttl).start(PATIENCE_S))

    def must_all_reach(self, revision: int) -> None:
        """Wait until every voter has applied ``revision``, and fail at once if one has died."""
        for number in range(3):
            reader = tauraft.Client(NAMESPACE, data_dir=self._directory(number), stale=True, timeout=60)
            with closing(reader.start(PATIENCE_S)):
                wait_until(
                    lambda reader=reader: self._are_alive() and reader.status().revision >= revision,
                    f"voter {number} catches up",
                    timeout_s=PATIENCE_S,
                )

    def _are_alive(self) -> bool:
        for worker in self.workers:
            assert worker.is_alive() and "MemoryError" not in worker.errors, worker.errors
            lines = Path(f"/proc/{worker.pid}/status").read_text().splitlines()
            [peak_kib] = [int(line.split()[1]) for line in lines if line.startswith("VmHWM:")]
            self.peak_bytes = max(self.peak_bytes, peak_kib << 10)
        return True

    def _directory(self, number: int) -> Path:
        return self._processes.directory / f"d{number}"


@pytest.fixture
def cap_bytes() -> int:
    return CAP_BYTES


@pytest.fixture
def voters(processes: Processes, cap_bytes: int, monkeypatch: pytest.MonkeyPatch) -> Iterator[Voters]:
    if not os.path.exists("/proc/self/status"):
        pytest.skip("only Linux applies RLIMIT_DATA to all of a process's memory")
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(processes.state))
    voters = Voters(processes, cap_bytes)
    voters.start()
    yield voters
    print(f"the largest resident size of a voter was {voters.peak_bytes // 1_000_000} MB")


def is_leader(client: tauraft.Client, address: str) -> bool:
    leader = client.status().leader
    return leader is not None and any(f"/tcp/{address.rpartition(':')[2]}" in one for one in leader.addresses)


def fill(client: tauraft.Client, data: Data, value_bytes: int) -> None:
    with pytest.raises(tauraft.QuotaExceeded):
        for batch in count():
            data.add(client, batch, [os.urandom(value_bytes) for _ in range(min(500, 1_000_000 // value_bytes))])
    quota = client.quota()
    assert quota.is_automatic and quota.quota_bytes is not None and quota.tables[0].fsm == data.fsm
    assert SMALL_CAP_BYTES / 5 < 0.95 * quota.quota_bytes < quota.used_bytes
    assert any("quota" in warning for warning in client.status().warnings)
    with client.lock("taken at the quota"):
        pass


def empty(client: tauraft.Client, data: Data) -> None:
    full_bytes = client.quota().used_bytes
    data.empty(client)
    assert client.quota().used_bytes < full_bytes / 8  # a queue remembers its last 10,000 items


@pytest.mark.soak
@pytest.mark.parametrize("value_bytes", [100_000, 10])
@pytest.mark.parametrize("kind", KINDS)
def test_filling_the_quota_kills_no_voter_and_other_clients_keep_their_locks(
    voters: Voters, kind: str, value_bytes: int
) -> None:
    data = KINDS[kind]
    # No client can renew its session while all voters are down, so the lock that spans the restart has a long ttl. The
    # other bystanders have the default one, and would notice a long pause of the cluster.
    with voters.client() as client, voters.client() as patient, patient.lock("throughout") as throughout:
        with voters.client(10) as bystander, bystander.lock("while filling") as hold:
            fill(client, data, value_bytes)
            voters.must_all_reach(client.status().revision)
            assert not hold.lost.is_set()
        revision = client.status().revision
        for worker in voters.workers:
            worker.kill()
        voters.start()
        voters.must_all_reach(revision)
        with voters.client(10) as bystander, bystander.lock("while emptying and filling again") as hold:
            empty(client, data)
            fill(client, data, value_bytes)
            voters.must_all_reach(client.status().revision)
            assert not hold.lost.is_set()
        assert not throughout.lost.is_set() and client.lock("throughout").info().token == throughout.token


@pytest.mark.soak
@pytest.mark.parametrize("cap_bytes", [SMALL_CAP_BYTES, CAP_BYTES])
def test_a_full_voter_that_was_away_can_replace_its_state_with_another_full_one(voters: Voters) -> None:
    with voters.client() as client:
        fill(client, KINDS["keys"], 100_000)
        voters.must_all_reach(client.status().revision)
        away = next(number for number, member in enumerate(voters.addresses) if not is_leader(client, member))
        voters.workers[away].stop()
        for _ in range(4):  # write more entries than the leader keeps in its log
            empty(client, KINDS["keys"])
            fill(client, KINDS["keys"], 100_000)
        client.snapshot()
        voters.workers[away].go_on()
        voters.must_all_reach(client.status().revision)


@pytest.mark.parametrize("cap_bytes", [SMALL_CAP_BYTES])
def test_overwriting_a_state_at_its_quota_does_not_run_voters_out_of_memory(voters: Voters) -> None:
    with voters.client() as client:
        fill(client, KINDS["keys"], 100_000)
        batches = client.quota().used_bytes // 1_010_000
        # A snapshot reaches the last keys last, so it has to keep their old values for the longest time.
        for batch in 3 * sorted(range(batches), key=str, reverse=True):
            add_keys(client, batch, [os.urandom(100_000) for _ in range(10)])
        voters.must_all_reach(client.status().revision)
