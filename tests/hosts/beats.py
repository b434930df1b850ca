"""Kills Celery beat repeatedly on three hosts, and checks that every tick is sent and that none is counted twice.

``python -m tests.hosts.beats --ticks 1000 --seed 1`` kills one beat after another with SIGKILL, and sometimes all at
once. It restarts them, and continues until ``--ticks`` ticks have been sent. It then compares the sent ticks with the
cluster's records. With ``--worker`` it also runs a Celery worker, and compares the sent ticks with the tasks that ran.
"""

from __future__ import annotations

import argparse
import itertools
import json
import random
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tests.cluster.harness import Worker
from tests.hosts.network import Host, Hosts
from tests.polling import wait_until

KEY: Final = "5c" * 32
HOSTS: Final = 3
ENTRIES: Final = 10
PERIOD_S: Final = 1.0
PEERS: Final = ",".join(f"host{number + 1}:4001" for number in range(HOSTS))
OPTIONS: Final = {"data_dir": "node", "listen": "0.0.0.0:4001", "peers": PEERS, "expect": HOSTS, "preset": "regional"}
ADDRESS: Final = "tauraft:///shop?session_ttl=3&" + "&".join(f"{name}={value}" for name, value in OPTIONS.items())

SHOP: Final = f"""
import os
import time
import uuid

from celery import Celery
from kombu.transport import filesystem
from kombu.utils.json import dumps


class Channel(filesystem.Channel):
    # Messages appear whole. A worker of kombu's own channel may take one that is still being written, and lose it.
    def _put(self, queue, payload, **options):
        name = f"{{time.monotonic_ns() // 1_000_000}}_{{uuid.uuid4()}}.{{queue}}.msg"
        written = os.path.join(self.data_folder_out, f".{{name}}.part")
        with open(written, "w") as file:
            file.write(dumps(payload))
        os.rename(written, os.path.join(self.data_folder_out, name))


filesystem.Transport.Channel = Channel
app = Celery("shop", broker="filesystem://")
app.conf.broker_transport_options = {{
    "data_folder_in": "../sent", "data_folder_out": "../sent", "control_folder": "../control",
    "store_processed": True, "processed_folder": "../taken",
}}
app.conf.tauraft = "{ADDRESS}"
app.conf.result_expires = None  # otherwise a run at 04:00 would also send Celery's cleanup task
app.conf.beat_schedule = {{
    f"entry{{number}}": {{"task": "shop.note", "schedule": {PERIOD_S}, "args": [f"entry{{number}}"]}} for number in range({ENTRIES})
}}


@app.task(name="shop.note")
def note(entry):
    with open("../ran", "a") as file:
        print(entry, note.request.id, file=file)
"""


@dataclass(frozen=True)
class Sent:
    entry: str
    task_id: str
    at_s: float  # on the machine's monotonic clock


class Beats:
    def __init__(self, directory: Path, seed: int) -> None:
        self.random = random.Random(seed)
        self.hosts = Hosts(directory, HOSTS)
        self.kills = 0
        self._sent, self._taken, self._ran = (directory / name for name in ("sent", "taken", "ran"))
        self._beats: dict[Host, Worker] = {}

    def begin(self, *, has_worker: bool = False) -> None:
        self.hosts.switch_on()
        for folder in (self._sent, self._taken):
            folder.mkdir()
        for host in self.hosts.hosts:
            host.environment["TAURAFT_ENCRYPTION_KEY"] = KEY
            (host.directory / "shop.py").write_text(SHOP, encoding="utf-8")
            self._start(host)
        if has_worker:
            self._start_worker()
        wait_until(self.sent, "the first tick is sent")

    def _start(self, host: Host) -> None:
        arguments = ["-m", "celery", "-A", "shop", "beat", "-S", "tauraft", "-l", "info", "--pidfile="]
        self._beats[host] = host.start(arguments)

    def _start_worker(self) -> None:
        arguments = ["-m", "celery", "-A", "shop", "worker", "-P", "solo", "-l", "warning", "--without-mingle"]
        self._worker = self.hosts[0].start(arguments)

    def sent(self) -> list[Sent]:
        """Return all messages that the beats have sent, oldest first."""
        # Read ``_sent`` before ``_taken``, so that a message that the worker moves meanwhile is seen twice, not missed.
        files = {file.name: _read(file) for folder in (self._sent, self._taken) for file in folder.glob("[0-9]*")}
        return sorted(filter(None, files.values()), key=lambda one: one.at_s)

    def round(self) -> str:
        """Kill and restart one beat or all of them, and return the names of their hosts."""
        how = self.random.random()
        if how < 0.1:
            killed = self.hosts.hosts
        elif how < 0.5:
            killed = [self.random.choice(self.hosts.hosts)]
        else:
            killed = [self._wait_until_one_sends()]
        for host in killed:
            self._beats[host].kill()
            self.kills += 1
        time.sleep(self.random.uniform(0, 2))
        for host in killed:
            self._start(host)
        time.sleep(self.random.uniform(1, 10))
        return ", ".join(host.name for host in killed)

    def _wait_until_one_sends(self) -> Host:
        """Return the next host whose beat logs that it is sending, so that a kill lands just before or after a send."""
        sizes = {host: len(beat.errors) for host, beat in self._beats.items()}
        return wait_until(
            lambda: next((h for h, beat in self._beats.items() if "Sending due" in beat.errors[sizes[h] :]), None),
            "one sends",
            timeout_s=60,
        )

    def end(self) -> None:
        self.hosts.end()

    def check(self) -> str:
        """Stop the beats, check the ticks, and return a summary. Raise ``AssertionError`` if a check fails."""
        for beat in self._beats.values():
            beat.signal(signal.SIGTERM)
        for beat in self._beats.values():
            beat.process.wait(30)
        sent = self.sent()
        ids = {one.task_id: one.entry for one in sent}
        recorded = self._recorded(ids)
        ticks = Counter(ids.values())
        assert ticks == recorded, f"on record {recorded}, sent {ticks}"
        times: dict[str, list[float]] = {}
        for one in sent:
            times.setdefault(one.entry, []).append(one.at_s)
        if self._ran.exists():
            wanted = Counter(one.task_id for one in sent)
            wait_until(lambda: self._what_ran() >= wanted, f"all has run that was sent: {self._worker.errors}")
            assert self._what_ran() == wanted, f"something has run that was not sent: {self._what_ran() - wanted}"
        gaps = [later - earlier for one in times.values() for earlier, later in itertools.pairwise(one)]
        possible = (sent[-1].at_s - sent[0].at_s) / PERIOD_S + 2
        assert max(ticks.values()) <= possible, f"{ticks} in a time for {possible:.0f}: some count twice"
        return (
            f"{len(ids)} ticks and {self.kills} kills: {len(sent) - len(ids)} were sent again with the same id;"
            f" the longest time without one was {max(gaps):.1f} s"
        )

    def _what_ran(self) -> Counter[str]:
        return Counter(line.split()[1] for line in self._ran.read_text().splitlines())

    def _recorded(self, ids: Collection[str]) -> Counter[str]:
        """Return how often each entry was due, according to the cluster.

        A tick that was recorded but not yet sent when its beat stopped is not counted. The next beat would send it.
        """
        given = {**OPTIONS, "listen": [OPTIONS["listen"]], "peers": PEERS.split(",")}
        workers = [host.begin("/raft/shop", **given) for host in self.hosts.hosts]
        for worker in workers:
            worker.answer()
        found = workers[0].ask(
            "{one.key: bytes(one.value).decode() for one in cluster.kv.items('celery/beat/shop/entry')}"
        )
        recorded = Counter[str]()
        for key, value in found.items():
            last = json.loads(value)
            is_left = last.get("to_send") is not None and last["to_send"] not in ids
            recorded[key.rpartition("/")[2]] = last["total_run_count"] - is_left
        return recorded


def _read(file: Path) -> Sent | None:
    """Parse a message file. Return None if the worker has just moved it."""
    try:
        message = json.loads(file.read_text())
    except FileNotFoundError:
        return None
    (entry,) = json.loads(message["headers"]["argsrepr"].replace("'", '"'))
    return Sent(entry, message["headers"]["id"], int(file.name.partition("_")[0]) / 1000)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ticks", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--worker", action="store_true")
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tauraft-beats-", ignore_cleanup_errors=True) as directory:
        here = Beats(Path(directory), given.seed)
        try:
            here.begin(has_worker=given.worker)
            while (sent := len(here.sent())) < given.ticks:
                print(f"{sent} ticks; killed on {here.round()}", flush=True)
            print(here.check())
        finally:
            here.end()


if __name__ == "__main__":
    main()
