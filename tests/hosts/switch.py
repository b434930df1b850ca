"""The switch between test hosts, which simulates latency, packet loss and partitions. It runs in its own process.

``python -m tests.hosts.switch SPACE ...`` creates an ``eth0`` in each of these network namespaces, and prints
``ready``. The hosts are numbered from 0. Each line of its standard input is a ``Network`` as JSON, which replaces the
current settings. It exits when its standard input closes.

The kernel's netem could do the same, but not every kernel has it.
"""

from __future__ import annotations

import fcntl
import json
import os
import random
import select
import struct
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from typing import Final

from tests.hosts.entering import enter_network

_TUNSETIFF: Final = 0x400454CA
_IFF_TAP: Final = 0x0002
_IFF_NO_PI: Final = 0x1000
_FRAMES_AT_ONCE: Final = 64
_QUEUE_S: Final = 0.3  # a frame that would queue longer than this for a slow link is dropped, as in a router


@dataclass
class Network:
    delay_s: float = 0.0  # the one-way latency
    near: list[int] = field(default_factory=list)  # hosts between which there is no delay
    loss: float = 0.0  # the fraction of frames that are dropped
    cuts: list[list[int]] = field(default_factory=list)  # [0, 1] drops all frames from host 0 to host 1
    bits_per_s: float = 0.0  # the bandwidth from each host to each other host; 0 means unlimited


class Switch:
    def __init__(self, ports: Sequence[int]) -> None:
        """Create a switch. ``ports`` has the file descriptor of each host's TAP device."""
        self.network = Network()
        self._ports = ports
        self._where: dict[bytes, int] = {}  # maps a MAC address to its port
        self._under_way: list[tuple[float, int, int, bytes]] = []  # a heap of (due time, sequence number, port, frame)
        self._delayed = 0  # the number of frames delayed so far
        self._free_s: dict[tuple[int, int], float] = {}  # when each link will have sent all of its queued frames
        self._random = random.Random(0)

    def run(self) -> None:
        """Forward frames until the standard input closes."""
        poll = select.epoll()
        for descriptor in (0, *self._ports):
            poll.register(descriptor, select.EPOLLIN)
        while True:
            wait_s = max(0.0, self._under_way[0][0] - time.monotonic()) if self._under_way else None
            for descriptor, _ in poll.poll(wait_s):
                if descriptor:
                    self._read(self._ports.index(descriptor))
                    continue
                line = sys.stdin.readline()
                if not line:
                    return
                self.network = Network(**json.loads(line))
                print("ready", flush=True)
            now_s = time.monotonic()
            while self._under_way and self._under_way[0][0] <= now_s:
                _, _, port, frame = heappop(self._under_way)
                self._write(port, frame)

    def _read(self, port: int) -> None:
        for _ in range(_FRAMES_AT_ONCE):
            try:
                frame = os.read(self._ports[port], 1 << 16)
            except OSError:  # no frame is waiting, or the interface is down
                return
            to, sender = frame[:6], frame[6:12]
            self._where[sender] = port
            others = [other for other in range(len(self._ports)) if other != port]
            for other in [self._where[to]] if to in self._where else others:
                self._send(port, other, frame)

    def _send(self, port: int, other: int, frame: bytes) -> None:
        network = self.network
        if [port, other] in network.cuts or (network.loss and self._random.random() < network.loss):
            return
        now_s = time.monotonic()
        arrives_s = now_s
        if network.bits_per_s:
            arrives_s = max(now_s, self._free_s.get((port, other), 0.0))
            if arrives_s - now_s > _QUEUE_S:
                return
            arrives_s += 8 * len(frame) / network.bits_per_s
            self._free_s[port, other] = arrives_s
        if network.delay_s and not (port in network.near and other in network.near):
            arrives_s += network.delay_s
        if arrives_s > now_s:
            self._delayed += 1
            heappush(self._under_way, (arrives_s, self._delayed, other, frame))
        else:
            self._write(other, frame)

    def _write(self, port: int, frame: bytes) -> None:
        try:
            os.write(self._ports[port], frame)
        except OSError:  # the interface is down, or its buffer is full
            pass


def plugged_in(space: str) -> int:
    """Create a TAP device ``eth0`` in the network namespace ``space``, and return its file descriptor."""
    enter_network(space)
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, _TUNSETIFF, struct.pack("16sH", b"eth0", _IFF_TAP | _IFF_NO_PI))
    return descriptor


if __name__ == "__main__":
    switch = Switch([plugged_in(space) for space in sys.argv[1:]])
    print("ready", flush=True)
    switch.run()
