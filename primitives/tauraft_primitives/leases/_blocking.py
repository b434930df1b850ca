# Generated from tauraft_primitives.leases.handle by `python -m tauraft.util.twin`; change that file, not this one.
"""The handle for leases. Keys can be attached to a lease, and are deleted when it ends.

A lease belongs to the cluster object's session. The engine renews it in the background, and marks it as lost locally
before the cluster expires it (``tauraft.handle.Tenure``). Like a lock, it has a fencing ``token``. Keys are attached to
its ``id`` (``kv.put(..., attach=lease)``). The id stays the same when the lease is transferred to another session,
which accepts it with ``adopt``.

If a caller is cancelled or interrupted before it receives its lease, the engine revokes the lease.

The sync version, ``_blocking.py``, is generated from the async version.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from functools import cached_property
from types import TracebackType
from typing import Self

from tauraft import errors
from tauraft.fsm.checks import check_id, check_seconds
from tauraft.handle import Holder, Signal, Tenure, despite_lost_holds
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
    """A lease that is renewed in the background, as returned by ``cluster.lease(10)``.

    Used with ``with``, it is revoked when the block exits. Entering the block raises ``LockLost`` if the lease has
    already ended. Tasks and threads may share it.

    If the lease is lost, the block is not cancelled, but its own calls to the cluster raise ``LockLost``. The tasks that
    it has started go on. If their writes depend on the lease, they must use ``cluster.fenced(lease.token)``.
    """

    def __init__(self, holder: Holder, grant: LeaseGrant, ttl: float, tenure: Tenure) -> None:
        self.id = grant.id
        self.token = grant.token
        self.ttl = ttl
        self._holder = holder
        self._tenure = tenure
        self._is_over = False
        tenure.kind = "lease"
        tenure.declare_end(RevokeLease(self.id, self.token))

    @cached_property
    def lost(self) -> Signal:
        """A signal that is set when this process must consider the lease lost."""
        return Signal(self._tenure.state)

    @classmethod
    def grant(cls, holder: Holder, ttl: float | timedelta, adopt: int | None = None) -> Self:
        """Create a lease, or accept one that another session has transferred.

        - ``holder``: The cluster object whose session will own the lease.
        - ``ttl``: How many seconds the lease lasts without being renewed.
        - ``adopt``: The id of a lease that another session has transferred to the session of ``holder``.
        """
        ttl = check_seconds(ttl, "ttl", MIN_LEASE_TTL_S)
        if adopt is not None:
            check_id(adopt, "adopt")
        started = holder.now()
        granted = holder.submit(GrantLease(ttl) if adopt is None else AdoptLease(adopt, ttl))
        renewal = RenewLease(granted.id, granted.token)
        if holder.now() - started > ttl / 2:
            # The answer was slow, as it is after a restore, so too little of the ttl may be left.
            started = _renewed(holder, renewal, started)
        tenure = holder.tenure(ttl=ttl, started=started, renewal=renewal)
        return cls(holder, granted, ttl, tenure)

    def info(self) -> LeaseInfo | None:
        """Return the lease's current state, even if it now belongs to another session, or None if it has ended."""
        return self._holder.query(DescribeLease(self.id))

    def remaining(self) -> float:
        """Return the seconds left until this process must treat the lease as lost. At 0 or less, ``check`` raises."""
        return self._tenure.remaining()

    def check(self) -> None:
        """Raise ``LockLost`` if the lease has ended or may have expired. This does not contact the cluster."""
        if self._tenure.remaining() <= 0 or self._is_over:
            raise self._lost()

    def keep_alive(self) -> float:
        """Renew the lease now, in addition to the automatic renewals, and return how many seconds it has left.

        Raises ``LockLost`` if the lease is already lost.
        """
        self.check()
        started = self._holder.now()
        try:
            with despite_lost_holds():
                self._holder.submit(RenewLease(self.id, self.token))
        except errors.NotHolder:
            self._tenure.lose()
            raise self._lost() from None
        self._tenure.restart(ttl=self.ttl, started=started)
        self.check()
        return self.remaining()

    def transfer(self, session: int) -> None:
        """Transfer the lease and its attached keys to another session, which gets a new token.

        The recipient must call ``cluster.lease(ttl, adopt=lease.id)`` before the ttl expires. This handle cannot be
        used afterwards. Raises ``NotHolder`` if the lease has ended.

        - ``session``: The id of the recipient's session.
        """
        check_id(session, "session")
        self._must_be_held()
        command = TransferLease(self.id, self.token, session)
        self._tenure.declare_end(command)
        with despite_lost_holds():
            try:
                self._holder.submit(command)
            except BaseException as error:
                if getattr(error, "outcome", None) != "not-applied":
                    # The caller was interrupted or got no answer. Give up the lease, and let the engine retry.
                    self._end()
                    self._tenure.lose()
                    self._holder.submit_soon(command)
                raise
        self._end()

    def revoke(self) -> None:
        """End the lease, and atomically delete its attached keys. Raises ``NotHolder`` if it has already ended."""
        self._must_be_held()
        self._end()
        command = RevokeLease(self.id, self.token)
        try:
            with despite_lost_holds():
                self._holder.submit(command)
        except errors.Refused:
            raise
        except BaseException:
            # The caller was interrupted or got no answer, so let the engine retry the command in the background.
            with despite_lost_holds():
                self._holder.submit_soon(command)
            raise

    def __enter__(self) -> Self:
        with suppress(errors.ForkedProcess):  # in a forked child, the error is raised when the block exits
            if self._tenure.is_lost or self._is_over:
                self._end()
                raise self._lost()
        self._tenure.block_begins(self._lost, delays_close=False)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._tenure.block_ended()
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
            f"lease {self.id} with token {self.token} is lost, and its attached keys will be deleted; stop the work "
            f"that it protects. Cause: {self._tenure.why_lost}",
            token=self.token,
        )


def _renewed(holder: Holder, renewal: RenewLease, started: float) -> float:
    """Renew a new lease, and return the time from which its ttl counts. That stays ``started`` if the lease has ended."""
    sent = holder.now()
    try:
        with despite_lost_holds():
            holder.submit(renewal)
    except errors.NotHolder:
        return started
    except BaseException:
        with despite_lost_holds():
            holder.submit_soon(RevokeLease(renewal.id, renewal.token))
        raise
    return sent
