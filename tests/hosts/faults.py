"""Injects faults into three hosts, and checks that the histories of five clients are linearizable.

``python -m tests.hosts.faults --rounds 300 --seed 1`` prints each round. In a round, one fault lasts for a few seconds.
Writes must succeed again within three election timeouts after it ends. Finally the histories are checked: no
acknowledged write may be lost or applied twice.
"""

from __future__ import annotations

import argparse
import math
import random
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from tauraft.config import PRESETS
from tests.cluster.harness import Worker
from tests.hosts.client import NAMESPACE, operations
from tests.hosts.network import Host, Hosts
from tests.polling import wait_until
from tests.simulator.chaos.checkers.linearizability import check_linearizable
from tests.simulator.chaos.history import History, Known, Operation

MEMBERS: Final = 3
CLIENTS: Final = 5
BACK_S: Final = 3 * PRESETS["regional"].election_s
KEY: Final = "5c" * 32
ADDRESSES: Final = [f"host{number + 1}:4001" for number in range(MEMBERS)]


class Faulty:
    """Three members and five clients on four hosts."""

    def __init__(self, directory: Path, seed: int) -> None:
        self.random = random.Random(seed)
        self.hosts = Hosts(directory, MEMBERS + 1)
        self.members: dict[Host, Worker] = {}
        self.ends: list[tuple[str, float]] = []  # each round's fault, and the time at which it ended
        self._files: list[Path] = []
        self._clients: list[Worker] = []

    def begin(self) -> None:
        self.hosts.switch_on()
        for host in self.hosts.hosts:
            host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
        for host in self.hosts.hosts[:MEMBERS]:
            self._start(host)
        for worker in self.members.values():
            worker.answer()
        for number in range(CLIENTS):
            host = self.hosts[min(number, MEMBERS)]
            self._files.append(host.directory / f"client{number}")
            arguments = ["-m", "tests.hosts.client", f"c{number}", str(self._files[-1]), *ADDRESSES]
            self._clients.append(host.start(arguments))
        for file in self._files:
            wait_until(lambda file=file: file.exists() and file.read_text(), "each client is served")

    def _start(self, host: Host) -> None:
        directory = str(host.directory / "data")
        self.members[host] = host.begin(
            NAMESPACE, preset="regional", data_dir=directory, listen=["0.0.0.0:4001"], peers=ADDRESSES, expect=MEMBERS
        )

    def end(self) -> None:
        try:
            codes = [client.end() for client in self._clients]
            assert not any(codes), codes
        finally:
            self.hosts.end()

    def round(self) -> str:
        """Inject one random fault, wait until each client writes again, and return the fault's name."""
        fault = self.random.choice(FAULTS)
        with fault(self):
            time.sleep(self.random.uniform(0.5, 4))
        over_s = time.monotonic()
        self.ends.append((fault.__name__, over_s))
        for file in self._files:
            wait_until(
                lambda file=file: any(_is_write_after(one, over_s) for one in operations(file, last=50)),
                f"{file.name} writes again",
                timeout_s=90,
                every_s=0.2,
            )
        return fault.__name__

    def check(self) -> History:
        """Return the combined history of the clients. Raise ``NotLinearizable`` if it is not linearizable."""
        history = History()
        for one in sorted((one for file in self._files for one in operations(file)), key=lambda one: one.returned):
            history.add(one)
        check_linearizable(history)
        return history

    def check_outages(self, history: History) -> dict[str, float]:
        """Return, for each kind of fault, the longest time from its end until a write was acknowledged.

        Raise ``AssertionError`` if such a time exceeds ``BACK_S``.
        """
        back = dict[str, float]()
        for fault, over_s in self.ends:
            writes = (one.returned - over_s for one in history.operations if _is_write_after(one, over_s))
            after = min(writes, default=math.inf)
            back[fault] = max(after, back.get(fault, 0))
            if after > BACK_S:
                story = "\n".join(
                    f"{one.called - over_s:8.3f} to {one.returned - over_s:8.3f} s: {one.client} {one.kind} {one.known.value}"
                    for one in history.operations
                    if one.returned - over_s > -10 and one.called - over_s < after
                )
                raise AssertionError(f"after {fault} no write was acknowledged for {after:.1f} s:\n{story}")
        return back

    # Helpers for the fault functions below.

    def any_member(self) -> Host:
        return self.random.choice(list(self.members))

    def leader(self) -> Host:
        """Return the leader's host, or a random member's host if there is no leader."""
        found = [host for host, worker in self.members.items() if worker.ask("cluster.is_leader")]
        return found[0] if found else self.any_member()

    def start_again(self, host: Host) -> None:
        self._start(host)
        self.members[host].answer()

    def replace_disk(self, host: Host) -> None:
        """Delete the host's data, start it as a new member, and remove the old member as an operator would."""
        other = next(worker for one, worker in self.members.items() if one is not host)
        old = other.ask(f"next(member.peer_id for member in cluster.members() if member.host == {host.name!r})")
        shutil.rmtree(host.directory / "data")
        self.start_again(host)
        other.ask(f"cluster.remove_server({old!r})")
        voters = "sorted(member.host for member in cluster.members() if member.role == 'voter')"
        names = sorted(one.name for one in self.members)
        wait_until(lambda: other.ask(voters) == names, "the new member votes")


def _is_write_after(one: Operation, over_s: float) -> bool:
    return one.kind != "get" and one.known is Known.OK and one.called > over_s


@contextmanager
def kill(here: Faulty) -> Iterator[None]:
    host = here.any_member()
    here.members[host].kill()
    yield
    here.start_again(host)


@contextmanager
def kill_the_leader(here: Faulty) -> Iterator[None]:
    host = here.leader()
    here.members[host].kill()
    yield
    here.start_again(host)


@contextmanager
def stop_a_process(here: Faulty) -> Iterator[None]:
    worker = here.members[here.any_member()]
    worker.stop()
    yield
    worker.go_on()


@contextmanager
def cut_two_members(here: Faulty) -> Iterator[None]:
    """Partition two members from each other. Both can still reach the third."""
    one, other = here.random.sample(list(here.members), 2)
    here.hosts.cut(one, other)
    yield
    here.hosts.heal()


@contextmanager
def cut_one_way(here: Faulty) -> Iterator[None]:
    one, other = here.random.sample(list(here.members), 2)
    here.hosts.cut(one, other, both_ways=False)
    yield
    here.hosts.heal()


@contextmanager
def isolate_the_leader(here: Faulty) -> Iterator[None]:
    _isolate(here, here.leader())
    yield
    here.hosts.heal()


@contextmanager
def isolate_all(here: Faulty) -> Iterator[None]:
    for host in here.members:
        _isolate(here, host)
    yield
    here.hosts.heal()


@contextmanager
def flap(here: Faulty) -> Iterator[None]:
    """Disconnect and reconnect one host several times."""
    host = here.any_member()
    for _ in range(here.random.randrange(2, 8)):
        _isolate(here, host)
        time.sleep(here.random.uniform(0.05, 0.5))
        here.hosts.heal()
        time.sleep(here.random.uniform(0.05, 0.5))
    yield


@contextmanager
def lose_packets(here: Faulty) -> Iterator[None]:
    here.hosts.change(loss=here.random.choice([0.01, 0.1, 0.3]))
    yield
    here.hosts.change(loss=0.0)


@contextmanager
def lose_a_disk(here: Faulty) -> Iterator[None]:
    host = here.any_member()
    here.members[host].kill()
    yield
    here.replace_disk(host)


@contextmanager
def replace_a_host(here: Faulty) -> Iterator[None]:
    """Replace a host with one that has the same name, but a new address, a new machine id and an empty disk."""
    host = here.any_member()
    here.members[host].kill()
    yield
    here.hosts.move(host, by=10)
    (host.directory / "machine-id").write_text(f"{here.random.getrandbits(128):032x}\n")
    here.replace_disk(host)


FAULTS: Final[list[Callable[[Faulty], Any]]] = [
    kill, kill_the_leader, stop_a_process, cut_two_members, cut_one_way, isolate_the_leader, isolate_all, flap, lose_packets,
    lose_a_disk, replace_a_host,
]  # fmt: skip


def _isolate(here: Faulty, host: Host) -> None:
    for other in here.hosts.hosts:
        if other is not host:
            here.hosts.cut(host, other)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=300)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tauraft-faults-", ignore_cleanup_errors=True) as directory:
        here = Faulty(Path(directory), given.seed)
        try:
            here.begin()
            for number in range(given.rounds):
                print(f"round {number}: {here.round()}", flush=True)
        except KeyboardInterrupt:
            print("no more rounds; what there was is checked")
        finally:
            here.end()
        for fault, back_s in sorted(here.check_outages(here.check()).items()):
            print(f"{fault}: writes were back after at most {back_s:.2f} s")


if __name__ == "__main__":
    main()
