"""The reference client in ``examples/client.ts`` and a generated TypeScript client work against real members.

This needs Node.js and npm's registry. While members are killed, the reference client and a Python process append to one
journal, whose order is thus the order in real time.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

import tauraft
from tauraft.http.tokens import Bearer, make_token
from tauraft.keys import Rank
from tests.http.api.reference_clients import ROOT, Journal, Members, build_client
from tests.http.api.served import CLIENT, KEY, OPERATOR, Served
from tests.http.nodes import NAMESPACE, PATIENCE_S, Nodes
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

KILLS = 50


@pytest.mark.soak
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
