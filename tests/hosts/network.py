"""Simulates several hosts on this machine, to test what the documentation says about clusters that span hosts.

A ``Host`` is a network namespace with its own addresses (10.0.0.5, .6, ... and fd00::5, ...). It is also a
``Processes`` whose processes see their own host name, machine id, hosts file and home directory. A switch
(``switch.py``) connects the hosts, and can add latency, packet loss and partitions.

The machine's own network is not changed, and tests may run in parallel. This needs root and iproute2.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from dataclasses import asdict, replace
from functools import cache
from itertools import count
from pathlib import Path
from typing import Any

from tests.cluster.harness import ROOT, Processes
from tests.hosts.switch import Network

SWITCH = (sys.executable, "-m", "tests.hosts.switch")
FIRST = 5  # the last byte of the first host's address, as in docs/operations/running.md
_numbers = count()


@cache
def why_not() -> str:
    """Return the reason why this machine cannot run test hosts, or an empty string if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return "only root can make network namespaces"
    if shutil.which("ip") is None:
        return "ip is not installed"
    probe = f"tauraft-{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", probe], capture_output=True, text=True)
    if made.returncode:
        return f"no network namespace can be made: {made.stderr.strip()}"
    plugged = subprocess.run([*SWITCH, probe], cwd=ROOT, input="", capture_output=True, text=True)
    subprocess.run(["ip", "netns", "del", probe], capture_output=True)
    return f"no switch can be made: {plugged.stderr.strip().splitlines()[-1]}" if plugged.returncode else ""


class Host(Processes):
    """One test host. ``start`` and ``begin`` run processes on it, and can be used again after ``switch_off``."""

    def __init__(self, directory: Path, number: int, space: str) -> None:
        directory.mkdir()
        super().__init__(directory)
        self.name = f"host{number + 1}"
        self.ip, self.ip6 = f"10.0.0.{FIRST + number}", f"fd00::{FIRST + number}"
        self.space = space
        self.environment["HOME"] = str(directory)
        (directory / "machine-id").write_text(f"{FIRST + number:032x}\n")
        # No name server listens at this address, so only the names in the hosts file resolve.
        (directory / "resolver").write_text("nameserver 127.0.0.1\noptions timeout:1 attempts:1\n")
        self.place = ("tests.hosts.entering", space, self.name, str(directory))

    def switch_off(self) -> None:
        """Kill all processes of the host, as a power cut would. Unlike in a power cut, unsynced writes survive."""
        for worker in self.workers:
            worker.kill()


class Hosts:
    """All hosts of one test, and the switch that connects them."""

    def __init__(self, directory: Path, number_of_hosts: int) -> None:
        prefix = f"tauraft-{os.getpid()}-{next(_numbers)}"
        self._switch: subprocess.Popen[str] | None = None
        self.network = Network()
        self.hosts = [Host(directory / f"host{n + 1}", n, f"{prefix}-{n + 1}") for n in range(number_of_hosts)]
        self._write_names()

    def __getitem__(self, number: int) -> Host:
        return self.hosts[number]

    def _write_names(self) -> None:
        """Write each host's hosts file, in which ``app.internal`` resolves to all hosts.

        A host's own name resolves to 127.0.1.1, as it does after a Debian installation.
        """
        for host in self.hosts:
            lines = ["127.0.0.1 localhost", f"127.0.1.1 {host.name}"]
            lines += [f"{other.ip} {other.name}" for other in self.hosts if other is not host]
            lines += [f"{other.ip} app.internal" for other in self.hosts]
            (host.directory / "hosts").write_text("\n".join(lines) + "\n")

    def move(self, *hosts: Host, by: int = 100) -> None:
        """Give ``hosts`` new IPv4 addresses, and update all hosts files."""
        for host in hosts:
            run_ip("-n", host.space, "addr", "del", f"{host.ip}/24", "dev", "eth0")
            host.ip = f"10.0.0.{int(host.ip.rpartition('.')[2]) + by}"
            run_ip("-n", host.space, "addr", "add", f"{host.ip}/24", "dev", "eth0")
        self._write_names()

    def switch_on(self) -> None:
        for host in self.hosts:
            run_ip("netns", "add", host.space)
        self._switch = subprocess.Popen(
            [*SWITCH, *(host.space for host in self.hosts)],
            cwd=ROOT,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        self._until_ready()
        for host in self.hosts:
            run_ip("-n", host.space, "addr", "add", f"{host.ip}/24", "dev", "eth0")
            run_ip("-n", host.space, "addr", "add", f"{host.ip6}/64", "dev", "eth0", "nodad")
            for device in ("eth0", "lo"):
                run_ip("-n", host.space, "link", "set", device, "up")

    def plug_out(self, *hosts: Host) -> None:
        """Take the links of ``hosts`` down and remove their addresses, as during boot."""
        for host in hosts:
            run_ip("-n", host.space, "link", "set", "eth0", "down")
            run_ip("-n", host.space, "addr", "flush", "dev", "eth0")

    def plug_in(self, *hosts: Host) -> None:
        for host in hosts:
            run_ip("-n", host.space, "link", "set", "eth0", "up")
            run_ip("-n", host.space, "addr", "add", f"{host.ip}/24", "dev", "eth0")

    def have_large_frames(self) -> None:
        """Raise the MTU, so that the switch, which handles each frame in Python, does not limit the throughput."""
        for host in self.hosts:
            run_ip("-n", host.space, "link", "set", "eth0", "mtu", "9000")

    def have_ipv6_alone(self) -> None:
        for host in self.hosts:
            run_ip("-n", host.space, "addr", "del", f"{host.ip}/24", "dev", "eth0")

    def have_containers(self) -> None:
        """Give each host a bridge for containers. As with Docker, it has the same address on every host."""
        for host in self.hosts:
            run_ip("-n", host.space, "link", "add", "docker0", "type", "bridge")
            run_ip("-n", host.space, "addr", "add", "172.17.0.1/16", "dev", "docker0")
            run_ip("-n", host.space, "link", "set", "docker0", "up")

    def cut(self, one: Host, other: Host, *, both_ways: bool = True) -> None:
        """Drop all traffic from ``one`` to ``other``, and in the opposite direction too if ``both_ways`` is true."""
        here, there = self.hosts.index(one), self.hosts.index(other)
        self.change(cuts=[*self.network.cuts, [here, there], *[[there, here]] * both_ways])

    def heal(self) -> None:
        """Remove all partitions."""
        self.change(cuts=[])

    def change(self, **what: Any) -> None:
        """Set fields of ``Network``, and wait until the switch has applied them."""
        self.network = replace(self.network, **what)
        assert self._switch is not None and self._switch.stdin is not None
        self._switch.stdin.write(json.dumps(asdict(self.network)) + "\n")
        self._switch.stdin.flush()
        self._until_ready()

    def _until_ready(self) -> None:
        assert self._switch is not None and self._switch.stdout is not None
        assert self._switch.stdout.readline() == "ready\n", "the switch has failed"

    def end(self) -> None:
        for host in self.hosts:
            host.end()
        if self._switch is not None:
            self._switch.communicate()
        for host in self.hosts:
            # This fails harmlessly if the network namespace was never created.
            subprocess.run(["ip", "netns", "del", host.space], capture_output=True)


def run_ip(*arguments: str) -> None:
    done = subprocess.run(["ip", *arguments], capture_output=True, text=True)
    assert done.returncode == 0, f"ip {' '.join(arguments)}: {done.stderr}"
