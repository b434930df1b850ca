"""Checks that a ZooKeeper program gets the same result on tauraft, while it is killed repeatedly on three hosts.

``python -m tests.hosts.zookeeper --jobs 500 --seed 1`` first runs ``zookeeper_program.py`` unchanged against three
ZooKeeper servers (Debian's package ``zookeeper``), which are not killed. It then runs the program on tauraft, with only
the import and the address changed. On tauraft, the program's own processes are the servers.
"""

from __future__ import annotations

import argparse
import random
import shutil
import tempfile
import time
from pathlib import Path
from typing import Final

from tests.cluster.harness import Worker
from tests.hosts.network import Host, Hosts

KEY: Final = "5c" * 32
HOSTS: Final = 3
PROGRAM: Final = Path(__file__).with_name("zookeeper_program.py")
THEIR_IMPORT: Final = "from kazoo.client import KazooClient"
OUR_IMPORT: Final = "from tauraft_integrations.kazoo import KazooClient"
PEERS: Final = ",".join(f"host{number + 1}:4001" for number in range(HOSTS))
ADDRESSES: Final = {
    "zookeeper": ",".join(f"host{number + 1}:2181" for number in range(HOSTS)),
    "tauraft": f"tauraft:///shop?data_dir=node&listen=0.0.0.0:4001&peers={PEERS}&expect={HOSTS}&preset=regional",
}
JAR: Final = Path("/usr/share/java/zookeeper.jar")
SERVER: Final = f"""
import os
os.execvp("java", ["java", "-Xmx256m", "-cp", ".:{JAR}", "org.apache.zookeeper.server.quorum.QuorumPeerMain", "zoo.cfg"])
"""


def has_zookeeper() -> bool:
    return JAR.exists() and shutil.which("java") is not None


class Programs:
    """One copy of the program on each host. ``on`` is "zookeeper" or "tauraft"."""

    def __init__(self, directory: Path, on: str, jobs: int, seed: int) -> None:
        self.random = random.Random(seed)
        self.hosts = Hosts(directory, HOSTS)
        self.kills = self.failures = 0
        self._on, self._jobs = on, jobs
        self._programs: dict[Host, Worker] = {}

    def begin(self) -> None:
        self.hosts.switch_on()
        source = PROGRAM.read_text(encoding="utf-8")
        if self._on == "zookeeper":
            for number, host in enumerate(self.hosts.hosts):
                _start_server(host, number + 1)
        else:
            assert source.count(THEIR_IMPORT) == 1
            source = source.replace(THEIR_IMPORT, OUR_IMPORT)
        for host in self.hosts.hosts:
            host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
            (host.directory / "program.py").write_text(source, encoding="utf-8")
            self._start(host)

    def _start(self, host: Host) -> None:
        (host.directory / "result").unlink(missing_ok=True)
        self._programs[host] = host.start(["program.py", ADDRESSES[self._on], host.name, str(self._jobs)])

    def round(self) -> str:
        """Kill and restart one program or all of them, and return the names of their hosts."""
        all_at_once = self.random.random() < 0.1
        killed = self.hosts.hosts if all_at_once else [self.random.choice(self.hosts.hosts)]
        for host in killed:
            self._programs[host].kill()
            self.kills += 1
        time.sleep(self.random.uniform(0, 2))
        for host in killed:
            self._start(host)
        self._wait(self.random.uniform(1, 10))
        return ", ".join(host.name for host in killed)

    def _wait(self, seconds: float) -> None:
        """Wait for ``seconds``, and meanwhile restart any program that fails."""
        give_up = time.monotonic() + seconds
        while time.monotonic() < give_up:
            for host, program in self._programs.items():
                if not program.is_alive():
                    self.failures += 1
                    self._start(host)
            time.sleep(0.1)

    def has_result(self) -> bool:
        return any(map(_result, self.hosts.hosts))

    def results(self, patience_s: float) -> list[str]:
        """Wait until every program has written its result, and return the results."""
        give_up = time.monotonic() + patience_s
        while not all(map(_result, self.hosts.hosts)):
            said = "\n".join(program.errors for program in self._programs.values())
            assert time.monotonic() < give_up, f"not all have a result after {patience_s:g} s: {said}"
            self._wait(0.5)
        return [_result(host) for host in self.hosts.hosts]

    def end(self) -> None:
        self.hosts.end()


def _result(host: Host) -> str:
    """Return the result of the host's program, or an empty string if there is none yet."""
    file = host.directory / "result"
    return file.read_text() if file.exists() else ""


def _start_server(host: Host, number: int) -> None:
    (host.directory / "zookeeper").mkdir()
    (host.directory / "zookeeper" / "myid").write_text(f"{number}")
    servers = [
        f"server.{one + 1}={'0.0.0.0' if one + 1 == number else f'host{one + 1}'}:2888:3888" for one in range(HOSTS)
    ]
    lines = [
        "tickTime=1000",
        "initLimit=10",
        "syncLimit=5",
        "dataDir=zookeeper",
        "clientPort=2181",
        "admin.enableServer=false",
    ]
    (host.directory / "zoo.cfg").write_text("\n".join([*lines, *servers]))
    host.script(SERVER)


def expected(jobs: int) -> list[str]:
    return [f"{jobs * (jobs + 1) // 2} {jobs} host1 host2 host3"] * HOSTS


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--jobs", type=int, default=500)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--on", choices=list(ADDRESSES), action="append")
    given = parser.parse_args()
    for on in given.on or ADDRESSES:
        with tempfile.TemporaryDirectory(prefix="tauraft-zookeeper-", ignore_cleanup_errors=True) as directory:
            here = Programs(Path(directory), on, given.jobs, given.seed)
            began_s = time.monotonic()
            try:
                here.begin()
                while not here.has_result():
                    print(f"{on}, {time.monotonic() - began_s:.0f} s: killed on {here.round()}", flush=True)
                results = here.results(120)
            finally:
                here.end()
            assert results == expected(given.jobs), results
            print(f"{on}: {results}; {here.kills} kills; {here.failures} times a program failed by itself", flush=True)


if __name__ == "__main__":
    main()
