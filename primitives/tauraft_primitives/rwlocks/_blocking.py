# Generated from tauraft_primitives.rwlocks.handle by `python -m tauraft.twin`; change that file, not this one.
"""The handles of locks for many readers or one writer: ``rwlock.read`` and ``rwlock.write``.

Its holds last as long as the session. ``tauraft.holds`` has what all holds share.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from typing import Literal

from tauraft import errors
from tauraft.fsm.holds import Grant
from tauraft.handle import Here, Holder, check_name
from tauraft.holds.blocking import Acquirable, Hold, acquire_hold, next_attempt
from tauraft_primitives.rwlocks.messages import (
    AcquireRw,
    Downgrade,
    GiveBackRw,
    HoldsRw,
    ReleaseRw,
    RwInfo,
    RwLockInfo,
    RwStanding,
)


class RwHold(Hold):
    """Held for reading or for writing."""

    def downgrade(self) -> None:
        """Turn a write lock into a read lock; nobody else can write in between. The token stays the same. Raises ``NotHolder`` when it is
        lost."""
        if self._tenure.is_lost or self._is_released:
            raise errors.NotHolder(f"{self.name!r} is not held with token {self.token} any more; nothing changed")
        self._holder.submit(Downgrade(self.name, self.token))


class RwMode(Acquirable[RwHold]):
    """One way of holding it. May be shared by tasks and threads."""

    def __init__(
        self, holder: Holder, name: str, mode: Literal["read", "write"], *, timeout: float | None = None
    ) -> None:
        super().__init__(holder, name, timeout)
        self._mode: Literal["read", "write"] = mode

    def acquire(self, timeout: float | None = None) -> RwHold:
        """Wait, first come first served. Raises ``WaitTimeout`` with nothing held, and ``UpgradeRefused`` for writing where
        this task or thread reads already: it would wait for itself."""
        wait_timeout = self._wait_timeout(timeout)
        attempt = next_attempt()
        command = AcquireRw(self.name, self._mode, self._holder.whoami(), wait_timeout, Here.scope(), attempt)

        def build(grant: Grant, started: float) -> RwHold:
            return RwHold(
                self._holder,
                f"{self._mode} lock",
                self.name,
                grant.token,
                self._holder.tenure(ttl=None, started=started, renewal=None),
                release=ReleaseRw(self.name, grant.token),
                holds=HoldsRw(self.name, grant.token),
            )

        return acquire_hold(
            self._holder,
            command,
            GiveBackRw(self.name, attempt),
            build,
            wait_timeout=wait_timeout,
            what=f"{self._mode} lock {self.name!r}",
            ask=lambda session: RwStanding(self.name, session, attempt),
        )


class RwLock:
    """Many readers or one writer, by name. Made without I/O."""

    def __init__(self, holder: Holder, name: str, *, timeout: float | None = None) -> None:
        self.name = check_name(name)
        self._holder = holder
        self.read = RwMode(holder, name, "read", timeout=timeout)
        self.write = RwMode(holder, name, "write", timeout=timeout)

    def info(self) -> RwLockInfo:
        """Who reads, writes and waits."""
        return self._holder.query(RwInfo(self.name))
