"""``manage.py migrate``, by one process at a time in the whole cluster.

All hosts may run it when they start: the first migrates, the others wait and find nothing left to do. ``TAURAFT`` in the settings is the address
of the cluster. ``--plan`` and ``--check`` change nothing, and do not wait.

These processes are often the cluster's members, and each ends when it is done, so the last ones may find no majority any more. That is no
failure unless something is left to migrate.
"""

from __future__ import annotations

from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.management.commands import migrate

import tauraft
from tauraft_integrations.clusters import cluster_at

# For a cluster without a majority. After the first it is asked whether anything is left; if so, it may be an election that takes long.
TIMEOUTS_S: Final = (3.0, 30.0)


class Command(migrate.Command):
    _hold: tauraft.Hold | None = None

    def handle(self, *args: Any, **options: Any) -> None:
        if options.get("plan") or options.get("check_unapplied"):
            super().handle(*args, **options)
            return
        address = getattr(settings, "TAURAFT", None)
        if address is None:
            raise ImproperlyConfigured('tauraft_integrations.django needs the setting TAURAFT = "tauraft:///name"')
        for timeout_s in TIMEOUTS_S:
            try:
                with self._acquired(address, options["database"], timeout_s) as self._hold:
                    super().handle(*args, **options)
                return
            except (tauraft.Unavailable, tauraft.LockLost) as error:
                if not self._is_something_left(*args, **options):
                    self.stdout.write(f"Nothing is left to migrate. ({error})")
                    return
                problem = error
        raise problem

    def migration_progress_callback(self, action: str, migration: Any = None, fake: bool = False) -> None:
        """Raises ``LockLost`` before a migration that another process may have begun by now."""
        if self._hold is not None and action in ("apply_start", "unapply_start"):
            self._hold.check()
        super().migration_progress_callback(action, migration, fake)

    def _acquired(self, address: str, database: str, timeout_s: float) -> tauraft.Hold:
        """Waits as long as others migrate, and ``timeout_s`` for a cluster that does not serve."""
        lock = cluster_at(address).lock(f"django/migrate/{database}", reason="manage.py migrate")
        try:
            return lock.acquire(timeout=0)
        except tauraft.WaitTimeout:
            self.stdout.write(f"Waiting for {lock.info().holder}, which migrates this database.")
        while True:
            try:
                return lock.acquire(timeout=timeout_s)
            except tauraft.WaitTimeout:
                continue

    def _is_something_left(self, *args: Any, **options: Any) -> bool:
        if options.get("run_syncdb") or options.get("prune"):
            return True  # --check says nothing of these
        try:
            super().handle(*args, **{**options, "check_unapplied": True})
        except SystemExit:
            return True
        return False
