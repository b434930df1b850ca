"""The reference client in ``examples/client.ts`` and a generated TypeScript client work against real members.

This needs Node.js and npm's registry. While members are killed, the reference client and a Python process append to one
journal, whose order is thus the order in real time.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

import tauraft
from tauraft.http.tokens import Bearer, make_token
from tauraft.keys import Rank
from tests.http.api.served import CLIENT, KEY, OPERATOR, Served
from tests.http.nodes import NAMESPACE, PATIENCE_S, Nodes, free_address, get
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

KILLS = 50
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


def test_typescript_and_python_share_a_lock_and_a_queue_while_members_are_killed(nodes: Nodes, tmp_path: Path) -> None:
    key_file = tmp_path / "members.key"
    key_file.touch(0o600)
    key_file.write_bytes(KEY.encode())
    (tmp_path / "journal").touch()
    members, random = Members(nodes, key_file), Random(0)
    for address in members.listen:
        members.start(address)
    wait_until(members.are_ready, "the members are ready", timeout_s=60)
    script = build_client(tmp_path / "client", next(iter(members.listen)))

    with ExitStack() as stack:
        environment = nodes.environment | {"TOKEN": make_token(KEY, Bearer(Rank.CLIENT, "typescript"))}
        commands: list[list[str | os.PathLike[str]]] = [
            ["node", script, tmp_path, *members.listen],
            [sys.executable, "-m", "tests.http.api.contender", tmp_path, key_file, *members.listen.values()],
        ]
        programs = []
        for command in commands:
            programs.append(stack.enter_context(subprocess.Popen(command, cwd=ROOT, env=environment)))
            stack.callback(programs[-1].kill)
        journal = Journal(tmp_path / "journal", programs)
        journal.wait_for("leave", "put", "ack")

        for kill in range(KILLS):
            victim = random.choice((kill % 2 and members.leaders()) or list(members.listen))
            nodes.kill(victim)
            journal.wait_for("enter", "put", "ack", after=len(journal.events()))
            members.start(victim)
            journal.wait_until(members.are_ready, "the members are ready again")

        (tmp_path / "stop").touch()
        journal.wait_for("stopped")
        journal.wait_until(lambda: journal.details("ack") >= journal.details("put"), "every item is acknowledged")
        with tauraft.Client(NAMESPACE, list(members.listen.values()), key_file=key_file, timeout=PATIENCE_S) as client:
            # The sessions are still open, so closing them cannot have cleaned up a leaked lock or claim.
            journal.wait_until(lambda: client.lock("shared").info().holder is None, "the lock is released")
            stats = client.queue("jobs").stats()
        (tmp_path / "done").touch()
        assert [program.wait(PATIENCE_S) for program in programs] == [0, 0]

    journal.check()
    assert (stats.ready, stats.claimed, stats.dead) == (0, 0, 0)
    assert len(journal.details("retry")) >= KILLS
    print(sorted(Counter(event[:2] for event in journal.events()).items()))


def test_a_generated_client_manages_a_cron_schedule(api: Served, tmp_path: Path) -> None:
    program = build_client(tmp_path / "client", api.address).with_name("schedules.js")
    subprocess.run(["node", program, api.address], env=os.environ | {"TOKEN": CLIENT}, check=True)


def test_the_reference_client_passes_its_checks(api: Served, tmp_path: Path) -> None:
    program = build_client(tmp_path / "client", api.address).with_name("client_checks.js")
    subprocess.run(["node", program, api.address], env=os.environ | {"TOKEN": OPERATOR}, check=True, timeout=120)
