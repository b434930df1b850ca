"""A client for the fault injection tests: ``python -m tests.hosts.client NAME FILE ADDRESS ...``.

It runs one operation after another on a few keys, and writes each to FILE with its start and end times. The times come
from the machine's clock, which all test hosts share. It exits when its standard input closes.
"""

from __future__ import annotations

import json
import random
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import tauraft
from tests.simulator.chaos.history import Known, Operation

NAMESPACE: Final = "/raft/test"
NEW_KEYS_S: Final = 5.0  # switch keys this often, so that each history is short and quick to check
PAUSE_S: Final = 0.03
PATIENCE_S: Final = 3.0
SESSION_TTL_S: Final = 3.0  # so short that many faults expire the session; the client then opens a new one


class UnderFaults:
    def __init__(
        self, name: str, addresses: Sequence[str], note: Callable[[Operation], object], **options: Any
    ) -> None:
        self._name, self._addresses, self._note, self._options = name, addresses, note, options
        self._random = random.Random(name)
        self._count = 0

    def run(self, is_over: threading.Event) -> None:
        while not is_over.is_set():
            client = tauraft.Client(
                NAMESPACE, self._addresses, timeout=PATIENCE_S, session_ttl=SESSION_TTL_S, **self._options
            )
            try:
                client.start(timeout=PATIENCE_S)
                while not is_over.wait(PAUSE_S):
                    self._call(client)
            except tauraft.NoLeader:  # the cluster was unavailable when the client started
                pass
            finally:
                client.close()

    def _call(self, client: tauraft.Client) -> None:
        self._count += 1
        kind = self._random.choice(["put", "get", "add"])
        key = f"{kind == 'add'}/{time.monotonic() // NEW_KEYS_S:.0f}/{self._random.randrange(2)}"
        argument = {"put": f"{self._name}-{self._count}", "add": 1}.get(kind)
        known, result, called = Known.OK, None, time.monotonic()
        try:
            result = _done(client, kind, key, argument)
        except tauraft.TauraftError as error:
            known = Known.UNKNOWN if error.outcome == "unknown" else Known.NOT_APPLIED
        finally:
            self._note(Operation(self._name, kind, key, argument, result, called, time.monotonic(), known))


def _done(client: tauraft.Client, kind: str, key: str, argument: Any) -> Any:
    if kind == "add":
        return client.counter(key).add(argument)
    if kind == "get":
        entry = client.kv.get(key)
        return None if entry is None else bytes(entry.value).decode()
    client.kv.put(key, argument.encode())
    return None


def to_json(one: Operation) -> str:
    values = [one.client, one.kind, one.key, one.argument, one.result, one.called, one.returned, one.known.value]
    return json.dumps(values)


def operations(file: Path, last: int = 0) -> list[Operation]:
    """Return the operations in ``file``, or only the ``last`` ones. A line that is still being written is left out."""
    lines = [json.loads(line) for line in file.read_text().split("\n")[:-1][-last:]]
    return [Operation(*values, Known(known)) for *values, known in lines]


def main(name: str, file: str, *addresses: str) -> None:
    is_over = threading.Event()
    with open(file, "w", buffering=1) as out:
        client = UnderFaults(name, addresses, lambda one: print(to_json(one), file=out))
        thread = threading.Thread(target=client.run, args=(is_over,))
        thread.start()
        sys.stdin.read()
        is_over.set()
        thread.join()


if __name__ == "__main__":
    main(*sys.argv[1:])
