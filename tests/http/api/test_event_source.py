"""The npm package ``eventsource`` follows a watch through failures. This needs Node.js and npm's registry."""

from __future__ import annotations

import json
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tests.http.api.reference_clients import Members
from tests.http.api.served import CLIENT, KEY
from tests.http.nodes import NAMESPACE, PATIENCE_S, Nodes
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

VERSIONS = (3, 4, 5)


class Output:
    """Reads what ``watcher.mjs`` has printed."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def of(self, version: int, kind: str) -> list[Any]:
        lines = [json.loads(line) for line in self.path.read_text().split("\n")[:-1]]
        assert [line for line in lines if line[1] == "closed"] == [], "an EventSource has given up"
        return [data for *which, data in lines if which == [version, kind]]

    def wait_for(self, kind: str) -> None:
        wait_until(
            lambda: all(self.of(version, kind) for version in VERSIONS), f"every version reports {kind}", timeout_s=60
        )

    def revisions(self, version: int) -> list[int]:
        return [int(data["revision"]) for data in self.of(version, "message")]


def test_each_version_receives_every_change_once_across_kills_and_an_outage(nodes: Nodes, tmp_path: Path) -> None:
    key_file = tmp_path / "members.key"
    key_file.touch(0o600)
    key_file.write_bytes(KEY.encode())
    members, output = Members(nodes, key_file), Output(tmp_path / "output")
    first, second, third = members.listen
    for address in members.listen:
        members.start(address)
    directory = shutil.copytree(Path(__file__).parent / "event_source", tmp_path / "watcher")
    subprocess.run(["npm", "install", "--ignore-scripts", "--no-audit", "--no-fund"], cwd=directory, check=True)
    wait_until(members.are_ready, "the members are ready", timeout_s=60)
    written: list[int] = []

    def write_and_compare() -> None:
        with tauraft.Client(NAMESPACE, list(members.listen.values()), key_file=key_file, timeout=PATIENCE_S) as client:
            written.extend(client.kv.put(f"watched/{number}", "value") for number in range(20))
        wait_until(
            lambda: all(written[-1] in output.revisions(one) for one in VERSIONS),
            "the last change arrives",
            timeout_s=60,
        )
        for version in VERSIONS:
            assert output.revisions(version) == written, version
            assert not any(data["missed"] for data in output.of(version, "message"))

    with ExitStack() as stack:
        watcher = subprocess.Popen(
            ["node", "watcher.mjs", *members.listen],
            cwd=directory,
            stdout=stack.enter_context(output.path.open("w")),
            env=nodes.environment | {"TOKEN": CLIENT},
        )
        stack.enter_context(watcher)
        stack.callback(watcher.kill)
        output.wait_for("position")

        # The watchers use the members in order, so they lose their first connection before they have seen any change.
        for victim in (first, second):
            nodes.kill(victim)
            write_and_compare()
            members.start(victim)
            wait_until(members.are_ready, "the members are ready again", timeout_s=60)

        nodes.kill(second)
        nodes.kill(third)
        output.wait_for("refused")
        members.start(second)
        members.start(third)
        write_and_compare()
