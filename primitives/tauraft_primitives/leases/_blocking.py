# Generated from tauraft_primitives.leases.handle by `python -m tauraft.twin`; change that file, not this one.
"""The handle of leases. Keys can be attached to a lease, and are deleted when it ends.

A lease belongs to this facade's session. The engine renews it, and declares it lost before the cluster ends it (``tauraft.handle.Tenure``).
Its ``token`` is a fencing token, as that of a lock. Keys are attached by its ``id`` (``kv.put(..., attach=lease)``). The id stays the same
when the lease is transferred to another session, which takes it with ``adopt``.

If a caller is cancelled or interrupted before it has its lease, the engine gives the lease back.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from types import TracebackType
from typing import Self

from tauraft import errors
from tauraft.fsm.checks import check_id, check_seconds
from tauraft.handle import Holder, Signal, Tenure
from tauraft_primitives.kv.messages import (
    MIN_LEASE_TTL_S,
    AdoptLease,
    DescribeLease,
    GrantLease,
    LeaseGrant,
    LeaseInfo,
    RenewLease,
    RevokeLease,
    TransferLease,
)


class Lease:
    """Granted by ``cluster.lease(10)``; its ``with`` revokes it. May be shared by tasks and threads."""

    def __init__(self, holder: Holder, grant: LeaseGrant, ttl: float, tenure: Tenure) -> None:
        self.id = grant.id
        self.token = grant.token
        self.ttl = ttl
        self.lost = Signal(tenure.state)
        self._holder = holder
        self._tenure = tenure
        self._is_over = False

    @classmethod
    def grant(cls, holder: Holder, ttl: float, adopt: int | None = None) -> Self:
        """A new lease of this session. ``adopt``: the id of a lease that another session has transferred to this one."""
        ttl = check_seconds(ttl, "ttl", MIN_LEASE_TTL_S)
        if adopt is not None:
            check_id(adopt, "adopt")
        started = holder.now()
        granted = holder.submit(GrantLease(ttl) if adopt is None else AdoptLease(adopt, ttl))
        tenure = holder.tenure(ttl=ttl, started=started, renewal=RenewLease(granted.id, granted.token))
        return cls(holder, granted, ttl, tenure)

    def info(self) -> LeaseInfo | None:
        """Its present state in the cluster, also if it belongs to another session by now; None if it has ended."""
        return self._holder.query(DescribeLease(self.id))

    def remaining(self) -> float:
        """Seconds until this process must consider it lost. 0 or less: it is lost."""
        return self._tenure.remaining()

    def check(self) -> None:
        """Local, no round trip. Raises ``LockLost``."""
        if self._tenure.is_lost or self._is_over:
            raise self._lost()

    def keep_alive(self) -> float:
        """Renew it now, besides the renewals of the engine. Returns the new ``remaining``. Raises ``LockLost``."""
        self.check()
        started = self._holder.now()
        try:
            self._holder.submit(RenewLease(self.id, self.token))
        except errors.NotHolder:
            raise self._lost() from None
        self._tenure.restart(ttl=self.ttl, started=started)
        self.check()
        return self.remaining()

    def transfer(self, session: int) -> None:
        """Give it to another session, with its attached keys and a new token. This handle can no longer be used. Raises ``NotHolder``.

        The other side takes it up with ``cluster.lease(ttl, adopt=lease.id)`` within the ttl.
        """
        check_id(session, "session")
        self._must_be_held()
        self._holder.submit(TransferLease(self.id, self.token, session))
        self._end()

    def revoke(self) -> None:
        """End it; the keys attached to it go in the same revision. Raises ``NotHolder`` when it had ended."""
        self._must_be_held()
        self._end()
        command = RevokeLease(self.id, self.token)
        try:
            self._holder.submit(command)
        except errors.Refused:
            raise
        except BaseException:
            # Interrupted, or without an answer: the engine repeats it.
            self._holder.submit_soon(command)
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._is_over:
            return
        try:
            if not self._tenure.is_lost:
                self.revoke()
                return
        except errors.NotHolder:
            pass
        except errors.ForkedProcess:
            if kind is None:
                raise
        self._end()
        if kind is None:
            raise self._lost()

    def _must_be_held(self) -> None:
        if self._tenure.is_lost or self._is_over:
            self._end()
            raise errors.NotHolder(f"lease {self.id} is not held with token {self.token} any more; nothing changed")

    def _end(self) -> None:
        self._is_over = True
        self._tenure.end()

    def _lost(self) -> errors.LockLost:
        return errors.LockLost(
            f"lease {self.id} with token {self.token} is lost, and the keys attached to it are going; stop what it protects",
            token=self.token,
        )
