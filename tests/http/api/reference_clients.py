"""Builds the reference clients, runs members for them, and reads the clients' journals."""

from __future__ import annotations

import shutil
import subprocess
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from tests.http.nodes import NAMESPACE, Nodes, free_address, get
from tests.polling import wait_until

LANGUAGES = ("python", "typescript")
ROOT = Path(__file__).parents[3]


class Event(NamedTuple):
    language: str
    kind: str
    detail: str


class Members:
    """Three members that keep their addresses when they are restarted."""

    def __init__(self, nodes: Nodes, key_file: Path) -> None:
        self.nodes, self.key_file = nodes, key_file
        # maps each member's HTTP address to its listen address
        self.listen = {free_address(): free_address() for _ in range(3)}

    def start(self, address: str) -> None:
        options = [
            "--listen",
            self.listen[address],
            "--http",
            address,
            "--key-file",
            str(self.key_file),
            "--expect",
            "3",
        ]
        options += [word for peer in self.listen.values() for word in ("--peer", peer)]
        command = self.nodes.command(address.rpartition(":")[2], *options)
        self.nodes.running[address] = subprocess.Popen(
            command, stdout=subprocess.DEVNULL, text=True, env=self.nodes.environment
        )

    def are_ready(self) -> bool:
        try:
            return all(get(address, "/readyz")[0] == 200 for address in self.listen)
        except ConnectionError:
            return False

    def leaders(self) -> list[str]:
        gauge = f'tauraft_is_leader{{namespace="{NAMESPACE}"}} 1'
        return [address for address in self.listen if gauge in get(address, "/metrics")[1]]


def build_client(directory: Path, address: str) -> Path:
    """Generate a client from a member's OpenAPI description, compile all programs strictly, and return the contender."""
    shutil.copytree(Path(__file__).parent / "typescript", directory)
    shutil.copy(ROOT / "examples" / "client.ts", directory)
    (directory / "openapi.json").write_text(get(address, "/v1/openapi.json")[1])
    for command in (
        ["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"],
        ["node_modules/.bin/openapi-typescript", "openapi.json", "-o", "api.d.ts"],
        ["node_modules/.bin/tsc"],
    ):
        subprocess.run(command, cwd=directory, check=True)
    return directory / "contender.js"


class Journal:
    """Reads what the programs have written, and fails if one of them has exited."""

    def __init__(self, path: Path, programs: list[subprocess.Popen[bytes]], names: Sequence[str] = LANGUAGES) -> None:
        self._path, self._programs, self._names = path, programs, names

    def events(self) -> list[Event]:
        return [Event(*line.split()) for line in self._path.read_text().split("\n")[:-1]]

    def details(self, kind: str) -> Counter[str]:
        return Counter(event.detail for event in self.events() if event.kind == kind)

    def wait_until(self, condition: Callable[[], bool], reason: str) -> None:
        def is_met() -> bool:
            assert all(program.poll() is None for program in self._programs), "a program has failed"
            return condition()

        wait_until(is_met, reason, timeout_s=60)

    def check(self) -> None:
        """Check that the lock had one holder at a time, with rising tokens, and that each item was done once."""
        events = self.events()
        holds = [event for event in events if event.kind in ("enter", "leave")]
        entered = holds[::2]
        assert holds == [one._replace(kind=kind) for one in entered for kind in ("enter", "leave")], "two holders"
        tokens = [int(event.detail) for event in entered]
        assert tokens == sorted(set(tokens))
        assert self.details("ack") == self.details("put")
        assert set(self.details("ack").values()) == {1}

    def wait_for(self, *kinds: str, after: int = 0) -> None:
        """Wait until all programs have written each kind of event, not counting the first ``after`` events."""
        wanted = {(name, kind) for name in self._names for kind in kinds}
        self.wait_until(lambda: wanted <= {one[:2] for one in self.events()[after:]}, f"all programs write {kinds}")
