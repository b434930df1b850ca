"""The JSON API works behind real proxies, with the configurations of docs/http/proxies.md and with their default timeouts.

This needs nginx, HAProxy, Traefik, Node.js and npm's registry.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tauraft.http.routes import PROXY_WAIT_S
from tests.http.api.proxies import running_proxies
from tests.http.api.reference_clients import ROOT, Journal, Members, build_client
from tests.http.api.served import CLIENT, KEY, Served, finish, serving
from tests.http.nodes import PATIENCE_S, Nodes
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.counterpart, pytest.mark.timeout(600)]


@pytest.fixture
def proxies(api: Served, tmp_path: Path) -> Iterator[dict[str, Served]]:
    """Run each proxy in front of three servers of one cluster."""
    with ExitStack() as stack:
        members = [stack.enter_context(serving(api.cluster)).address for _ in range(3)]
        addresses = stack.enter_context(running_proxies(tmp_path, members))
        yield {name: Served(api.cluster, address) for name, address in addresses.items()}


def test_every_waiter_gets_its_turn_behind_each_proxy_while_members_are_killed(nodes: Nodes, tmp_path: Path) -> None:
    """Python processes hold the lock for longer than a poll lasts, so an HTTP caller starves unless it keeps its place."""
    key_file = tmp_path / "members.key"
    key_file.touch(0o600)
    key_file.write_bytes(KEY.encode())
    (tmp_path / "journal").touch()
    members = Members(nodes, key_file)
    for address in members.listen:
        members.start(address)
    wait_until(members.are_ready, "the members are ready", timeout_s=60)
    script = build_client(tmp_path / "client", next(iter(members.listen)))

    with ExitStack() as stack:
        proxies = stack.enter_context(running_proxies(tmp_path, members.listen))
        python = [
            sys.executable,
            "-m",
            "tests.http.api.contender",
            str(tmp_path),
            str(key_file),
            *members.listen.values(),
        ]
        commands = {f"python{number}": python for number in range(3)}
        commands |= {name: ["node", str(script), str(tmp_path), address] for name, address in proxies.items()}
        programs = []
        for name, command in commands.items():
            environment = nodes.environment | {"CONTENDER": name, "TOKEN": CLIENT, "HOLD_S": "0.4", "POLL_S": "0.5"}
            programs.append(stack.enter_context(subprocess.Popen(command, cwd=ROOT, env=environment)))
            stack.callback(programs[-1].kill)
        journal = Journal(tmp_path / "journal", programs, list(commands))
        journal.wait_for("leave", "put", "ack")

        for kill, address in enumerate(members.listen):
            [victim, *_] = (kill != 1 and members.leaders()) or [address]
            if kill == 2:
                nodes.running[victim].terminate()
                nodes.running[victim].wait(PATIENCE_S)
            nodes.kill(victim)
            journal.wait_for("enter", "put", "ack", after=len(journal.events()))
            members.start(victim)
            journal.wait_until(members.are_ready, "the members are ready again")

        (tmp_path / "stop").touch()
        journal.wait_for("stopped")
        journal.wait_until(lambda: journal.details("ack") >= journal.details("put"), "every item is acknowledged")
        (tmp_path / "done").touch()
        assert [program.wait(PATIENCE_S) for program in programs] == [0] * len(programs)
    journal.check()


def test_the_longest_waits_get_an_ordinary_answer_before_a_proxy_gives_up(
    api: Served, proxies: dict[str, Served]
) -> None:
    with api.cluster.lock("held"):
        polls = {
            name: [
                proxy.begin("POST", f"/{path}?wait=300", **proxy.session())
                for path in ("queues/idle/claim", "locks/held/acquire")
            ]
            for name, proxy in proxies.items()
        }
        answers = {name: (finish(claim).json, finish(lock).failure) for name, (claim, lock) in polls.items()}
    assert answers == dict.fromkeys(proxies, ({"claims": []}, (409, "wait-timeout")))


def test_a_caller_that_disconnects_behind_a_proxy_stops_waiting_for_the_lock(
    api: Served, proxies: dict[str, Served]
) -> None:
    lock = api.cluster.lock("left/behind")
    with lock:
        for name, proxy in proxies.items():
            with closing(proxy.begin("POST", "/locks/left%2Fbehind/acquire?wait=300", **proxy.session())):
                wait_until(lambda: bool(lock.info().waiters), f"the caller waits behind {name}", timeout_s=60)
            left_s = time.monotonic()
            wait_until(lambda: not lock.info().waiters, f"{name} passes the disconnect on", timeout_s=60)
            assert time.monotonic() - left_s < PROXY_WAIT_S / 2, f"behind {name}, the wait lasted until its timeout"


def test_the_largest_value_and_a_watch_pass_through(proxies: dict[str, Served]) -> None:
    for name, proxy in proxies.items():
        proxy.ok("PUT", "/kv/large", {"value_base64": "A" * 1_300_000})
        with proxy.watch(f"/watch/kv?key={name}") as events:
            revision = proxy.ok("PUT", f"/kv/{name}", {"value": "small"})["revision"]
            assert next(event for event in events if event.get("data", {}).get("changes"))["id"] == revision
