"""Runs ``manage.py migrate`` under a distributed lock, so that only one process migrates at a time.

Every host may run it at startup. The first one migrates, and the others wait and then find nothing to do. The setting
``TAURAFT`` is the cluster's address. ``--plan`` and ``--check`` change nothing, so they do not take the lock.

Django uses only one app's command of each name. If another app has a ``migrate`` too, such as django-tenants, this one
runs that command under the lock. ``apps.py`` makes Django choose this one, in whichever order the apps are installed.

The migrating processes are often the cluster's only members. Each exits when it is done, so the last of them may find
the cluster without a quorum. The command then fails only if there are still migrations to apply.
"""

from __future__ import annotations

import os
from importlib import import_module
from typing import Any, Final

from django.apps import apps
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management import BaseCommand, find_commands
from django.core.management.commands import migrate
from django.db import DEFAULT_DB_ALIAS, connections

import tauraft
from tauraft_integrations.clusters import cluster_at
from tauraft_integrations.django.apps import TauraftConfig

# How long to wait for a cluster without a quorum. If migrations remain after the first timeout, wait longer, because a
# slow election may be the cause.
TIMEOUTS_S: Final = (3.0, 30.0)


class _UnderLock(BaseCommand):
    """Adds the lock to the ``migrate`` command that follows this class among the bases."""

    _hold: tauraft.Hold | None = None
    _database = DEFAULT_DB_ALIAS

    def handle(self, *args: Any, **options: Any) -> None:
        if options.get("plan") or options.get("check_unapplied"):
            super().handle(*args, **options)
            return
        address = getattr(settings, "TAURAFT", None)
        if address is None:
            raise ImproperlyConfigured('tauraft_integrations.django needs the setting TAURAFT = "tauraft:///name"')
        self._database = options.get("database") or DEFAULT_DB_ALIAS
        for timeout_s in TIMEOUTS_S:
            try:
                with self._acquired(address, self._database, timeout_s) as self._hold:
                    self._hold._guard_rows(False)
                    super().handle(*args, **options)
                return
            except (tauraft.Unavailable, tauraft.LockLost) as error:
                if not self._is_something_left(*args, **options):
                    self.stdout.write(f"Nothing is left to migrate. ({error})")
                    return
                problem = error
        raise problem

    def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
        """Check that the lock is still held before each migration, and raise ``LockLost`` if it is not.

        If the lock is lost during a migration, that migration is rolled back only if all of it can be. Any other one must
        finish, because Django cannot resume a migration that is half applied.
        """
        if self._hold is not None and action in ("apply_start", "unapply_start"):
            self._hold.check()
            self._hold._guard_rows(migration.atomic and connections[self._database].features.can_rollback_ddl)
        elif self._hold is not None and action in ("apply_success", "unapply_success"):
            self._hold._guard_rows(False)
        super().migration_progress_callback(action, migration, fake)

    def _acquired(self, address: str, database: str, timeout_s: float) -> tauraft.Hold:
        """Acquire the migration lock, waiting for as long as another process holds it.

        ``timeout_s`` only limits the wait for an unavailable cluster.
        """
        lock = cluster_at(address).lock(f"django/migrate/{database}", reason="manage.py migrate")
        try:
            return lock.acquire(timeout=0)
        except tauraft.WaitTimeout:
            self.stdout.write(f"Waiting for {lock.info().holder}, which is migrating this database.")
        while True:
            try:
                return lock.acquire(timeout=timeout_s)
            except tauraft.WaitTimeout:
                continue

    def _is_something_left(self, *args: Any, **options: Any) -> bool:
        if "check_unapplied" not in options:
            return True  # another app's command has no --check
        if options.get("run_syncdb") or options.get("prune"):
            return True  # --check cannot tell whether these options have work to do
        try:
            super().handle(*args, **{**options, "check_unapplied": True})
        except SystemExit:
            return True
        return False


class Command(_UnderLock, migrate.Command):
    def __new__(cls, *args: Any, **options: Any) -> Any:
        # The other command is loaded only now, because its module may import this one.
        other = _command_of_another_app() if cls is Command else None
        if other is None:
            return super().__new__(cls)
        locking = other if issubclass(other, _UnderLock) else type("Command", (_UnderLock, other), {})
        return locking(*args, **options)


def _command_of_another_app() -> type[BaseCommand] | None:
    """Return the ``migrate`` command that Django would use without this app, or None if that is Django's own."""
    for app in apps.get_app_configs():
        if app.name != TauraftConfig.name and "migrate" in find_commands(os.path.join(app.path, "management")):
            other: type[BaseCommand] = import_module(f"{app.name}.management.commands.migrate").Command
            if other is not Command:  # an app may export this command as its own
                return other
    return None
