"""The interface between the workloads and a system, and the handling of server processes that both systems share."""

from __future__ import annotations

import asyncio
import socket
import subprocess
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import ClassVar, Final, Protocol, TypeAlias

import psutil

FOUNDERS: Final = (0, 1, 2)
NEWCOMER: Final = 3
VALUE: Final = b"x" * 100
POLL_S: Final = 0.02
POLL_TIMEOUT_S: Final = 20.0
TIMEOUT_S: Final = 600.0  # for anything that a workload waits for
ATTEMPT_S: Final = 0.3  # how long a client that must find another node waits for each attempt

HttpRequest: TypeAlias = tuple[str, str, bytes, dict[str, str]]  # the method, path, body and headers


class Connection(Protocol):
    """A client of one system. Writes return when they are committed, and ``get`` is linearizable."""

    async def put(self, key: str, value: bytes) -> object: ...

    async def put_all(self, keys: Sequence[str], value: bytes) -> object:
        """Write the keys in one transaction."""

    async def put_somewhere(self, key: str, value: bytes) -> object:
        """Write a key, and try the other nodes if the current one does not answer."""

    async def get(self, key: str) -> bytes | None: ...

    def lock(self, name: str) -> AbstractAsyncContextManager[object]: ...


class Servers(ABC):
    """The server processes of one cluster, numbered from 0. Leaving the ``with`` block kills them."""

    name: ClassVar[str]
    serves_http = False  # set this before starting the nodes, to use ``http_put``

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ports = free_ports(2 * (NEWCOMER + 1))  # the client port of each node, and as many for other uses
        self._processes: dict[int, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Servers:
        return self

    def __exit__(self, *error: object) -> None:
        self.kill(*self._processes)

    @abstractmethod
    def command(self, node: int) -> list[str]:
        """Return the command line of a node, which is the same at each start."""

    @abstractmethod
    def connect(self, first: int) -> AbstractAsyncContextManager[Connection]:
        """Return a client that uses the node ``first`` for as long as that node answers."""

    @abstractmethod
    async def leadership(self) -> tuple[int, int] | None:
        """Return the leader's number and term, or None if there is no leader."""

    @abstractmethod
    async def has_key(self, node: int, key: str) -> bool:
        """Return whether the node has the key in its own copy of the state."""

    @abstractmethod
    async def admit_newcomer(self) -> None:
        """Do what the system requires before the node ``NEWCOMER`` is started."""

    @abstractmethod
    def http_put(self, node: int) -> tuple[int, Callable[[str], HttpRequest]]:
        """Return a node's HTTP port, and a function that makes the request to write ``VALUE`` to a key."""

    def environment(self) -> dict[str, str]:
        """Return the environment variables that the nodes and their clients need."""
        return {}

    def start(self, *nodes: int) -> None:
        for node in nodes:
            with (self.directory / f"{node}.log").open("ab") as log:
                self._processes[node] = subprocess.Popen(
                    self.command(node), stdin=subprocess.DEVNULL, stdout=log, stderr=log
                )

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self._processes[node].kill()
        for node in nodes:
            self._processes.pop(node).wait()

    def processor_s(self, node: int) -> float:
        """Return the processor time that a node and its child processes have used since it was started."""
        return sum(sum(process.cpu_times()[:4]) for process in self._family(node))

    def memory_mb(self, node: int) -> float:
        """Return the resident memory of a node and its child processes."""
        return sum(int(process.memory_info().rss) for process in self._family(node)) / 1e6

    def _family(self, node: int) -> list[psutil.Process]:
        process = psutil.Process(self._processes[node].pid)
        return [process, *process.children(recursive=True)]

    async def until(self, is_done: Callable[[], Awaitable[object]], poll_s: float = POLL_S) -> None:
        """Poll until ``is_done`` returns a true value. An exception counts as false, because nodes may be starting."""
        deadline, failure = time.monotonic() + TIMEOUT_S, None
        while time.monotonic() < deadline:
            try:
                if await asyncio.wait_for(is_done(), POLL_TIMEOUT_S):
                    return
            except Exception as error:
                failure = error
            for node, process in self._processes.items():
                if process.poll() is not None:
                    log = (self.directory / f"{node}.log").read_text(errors="replace")
                    raise SystemExit(f"node {node} of {self.name} exited with {process.returncode}:\n{log[-2_000:]}")
            await asyncio.sleep(poll_s)
        raise TimeoutError(f"{self.name} did not get ready within {TIMEOUT_S:.0f} s") from failure

    async def is_listening(self, node: int) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.ports[node])) == 0

    async def leader(self) -> tuple[int, int]:
        """Wait for a leader, and return its number and term."""
        found: tuple[int, int] | None = None

        async def find() -> bool:
            nonlocal found
            found = await self.leadership()
            return found is not None

        await self.until(find)
        assert found is not None
        return found

    async def until_quiet(self) -> None:
        """Wait until each node uses less than a tenth of a processor, so that deferred work is measured too."""

        async def is_quiet() -> bool:
            before = {node: self.processor_s(node) for node in self._processes}
            await asyncio.sleep(1.0)
            return all(self.processor_s(node) - used < 0.1 for node, used in before.items())

        await self.until(is_quiet)


@asynccontextmanager
async def steady_writer(connection: Connection, every_s: float) -> AsyncIterator[list[float]]:
    """Write a key repeatedly while the block runs. Yield a list that receives the duration of each write."""
    durations: list[float] = []
    is_over = False

    async def write() -> None:
        while not is_over:
            began = time.monotonic()
            await connection.put_somewhere("bystander", VALUE)
            durations.append(time.monotonic() - began)
            await asyncio.sleep(every_s)

    await connection.put_somewhere("bystander", VALUE)
    task = asyncio.create_task(write())
    try:
        yield durations
        is_over = True
        await task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [one.getsockname()[1] for one in sockets]
