"""Starts a Django site with two workers on each of three hosts, and checks that each migration runs only once.

``python -m tests.hosts.sites --rounds 20 --seed 1`` starts all workers at once on a new database in each round. In most
rounds, the migrating worker is killed with SIGKILL during a migration and restarted, once or several times.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from tests.cluster.harness import Worker
from tests.hosts.network import Host, Hosts
from tests.polling import wait_until

KEY: Final = "5c" * 32
HOSTS: Final = 3
WORKERS: Final = 2  # per host
MIGRATIONS: Final = 5
PEERS: Final = ",".join(f"host{number + 1}:4001" for number in range(HOSTS))

SETTINGS: Final = f"""
SECRET_KEY = "test"
INSTALLED_APPS = ["tauraft_integrations.django", "django.contrib.contenttypes", "shop"]
DATABASES = {{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": "../db.sqlite3", "OPTIONS": {{"timeout": 30}}}}}}
TAURAFT = "tauraft:///shop?data_dir=node&listen=0.0.0.0:4001&peers={PEERS}&expect={HOSTS}&preset=regional"
CACHES = {{"default": {{"BACKEND": "tauraft_integrations.django.cache.TauraftCache", "LOCATION": TAURAFT}}}}
"""

MIGRATION: Final = """
import os, time
from django.db import migrations, models

def note(what):
    with open("../migrations", "a") as file:
        print(what, "{number}", os.getpid(), file=file)

def begin(apps, schema_editor):
    note("begins")
    time.sleep(0.2)

def end(apps, schema_editor):
    time.sleep(0.2)
    note("ends")

class Migration(migrations.Migration):
    dependencies = {dependencies}
    operations = [
        migrations.RunPython(begin),
        migrations.CreateModel("Thing{number}", [("id", models.AutoField(primary_key=True))]),
        migrations.RunPython(end),
    ]
"""


class Sites:
    def __init__(self, directory: Path, seed: int) -> None:
        self.random = random.Random(seed)
        self.hosts = Hosts(directory, HOSTS)
        self.kills = 0
        self._directory = directory

    def begin(self) -> None:
        self.hosts.switch_on()
        for host in self.hosts.hosts:
            host.environment |= {"TAURAFT_ENCRYPTION_KEY": KEY, "DJANGO_SETTINGS_MODULE": "project"}
            (host.directory / "project.py").write_text(SETTINGS, encoding="utf-8")
            migrations = host.directory / "shop" / "migrations"
            migrations.mkdir(parents=True)
            (migrations / "__init__.py").touch()
            for number in range(1, MIGRATIONS + 1):
                dependencies = [("shop", f"{number - 1:04}")] if number > 1 else []
                source = MIGRATION.format(number=number, dependencies=dependencies)
                (migrations / f"{number:04}.py").write_text(source, encoding="utf-8")

    def round(self, kills: int | None = None) -> str:
        """Migrate a new database, killing the migrating worker ``kills`` times (by default, 0 to 2 times).

        Return a summary, or raise ``AssertionError``.
        """
        (self._directory / "db.sqlite3").unlink(missing_ok=True)
        (self._directory / "migrations").write_text("")
        began_s = time.monotonic()
        workers = {self._start(host): host for host in self.hosts.hosts for _ in range(WORKERS)}
        killed = set[int]()
        for _ in range(self.random.randrange(3) if kills is None else kills):
            which = wait_until(lambda: self._migrating(workers), "one migrates", timeout_s=90)
            time.sleep(self.random.uniform(0, 0.4))
            which.kill()
            killed.add(which.pid)
            time.sleep(self.random.uniform(0, 1))
            host = workers.pop(which)
            workers[self._start(host)] = host
        for worker in workers:
            assert worker.process.wait(120) == 0, worker.errors
        self._check(killed)
        self.kills += len(killed)
        return f"{len(killed)} kills, {time.monotonic() - began_s:.1f} s"

    def _start(self, host: Host) -> Worker:
        return host.start(["-m", "django", "migrate"])

    def _migrating(self, workers: Iterable[Worker]) -> Worker | None:
        what, _, pid = self._notes()[-1] if self._notes() else ("", 0, 0)
        return next((worker for worker in workers if worker.pid == pid), None) if what == "begins" else None

    def _notes(self) -> list[tuple[str, int, int]]:
        """Return the recorded events in order, each as ("begins" or "ends", migration number, process id)."""
        lines = (self._directory / "migrations").read_text().splitlines()
        return [(what, int(number), int(pid)) for what, number, pid in map(str.split, lines)]

    def _check(self, killed: set[int]) -> None:
        """Check that the migrations ran in order, one at a time, and that each completed once.

        A migration may be repeated if its process was killed, because it may not have been committed.
        """
        running = by = done = 0
        for what, number, pid in self._notes():
            if what == "begins":
                assert running == 0 or running in killed, f"{pid} begins while {running} migrates"
                assert number == done + 1 or (number == done and by in killed), f"{number} runs after {done}"
                running = pid
            else:
                assert running == pid, f"{pid} ends what {running} had begun"
                running, done, by = 0, number, pid
        assert done == MIGRATIONS, f"only {done} have run"

    def end(self) -> None:
        self.hosts.end()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="tauraft-sites-", ignore_cleanup_errors=True) as directory:
        here = Sites(Path(directory), given.seed)
        try:
            here.begin()
            for number in range(given.rounds):
                print(f"round {number}: {here.round()}", flush=True)
        finally:
            here.end()
        print(f"{given.rounds} databases, each migrated once; {here.kills} kills")


if __name__ == "__main__":
    main()
