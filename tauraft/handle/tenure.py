"""The interface through which a handle learns how long it may rely on a hold.

``facade.engine_tenure`` implements it.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Literal, Protocol, TypeVar

from tauraft import errors
from tauraft.engine import bridge
from tauraft.engine.bridge import Work
from tauraft.engine.running_blocks import StoppableRun
from tauraft.fsm import Command

A = TypeVar("A")


class Tenure(Protocol):
    """Tracks until when this process may rely on a lock or other hold.

    Any thread can check it, without contacting the cluster.

    ``kind`` says what a ``with`` block of the hold protects, and so which calls its loss refuses (SAFETY 81). A handle
    may set it before the first block begins:

    - ``"lock"``, the default, protects the block and the tasks that it starts.
    - ``"lease"`` protects only the task or thread that has entered the block.
    - ``"claim"`` is like ``"lock"``, but does not protect a transaction that ends another claim with the same
      ``source``, such as the name of a queue.
    """

    kind: Literal["lock", "lease", "claim"]
    source: str

    @property
    def deadline(self) -> float:
        """The time at which this process considers the hold lost, in seconds of CLOCK_BOOTTIME.

        It is never later than the time at which the cluster expires the hold.
        """

    def remaining(self) -> float:
        """Return the seconds for which this process may still rely on the hold. A handle's ``check()`` tests this.

        The result is zero or less if the hold is lost or has ended, or if a command that ends it may take effect.
        Raises ``ForkedProcess`` in a forked child.
        """

    @property
    def is_lost(self) -> bool:
        """Whether the hold is lost. This reads the clock, so it is correct even right after the process was suspended.

        Raises ``ForkedProcess`` in a forked child.
        """

    @property
    def why_lost(self) -> str:
        """Why the hold can no longer be relied on and what to do, for an error message. It is empty until then."""

    @property
    def state(self) -> bridge.SignalState:
        """A thread-safe flag that is set when the hold is lost, for example when a lock expires.

        Releasing the hold normally does not set the flag. The signal ``hold.lost`` is a wrapper around this flag.
        """

    def restart(self, *, ttl: float | timedelta, started: float) -> None:
        """Give the hold a new TTL, counted from ``started``, after the cluster has extended it.

        This has no effect on a hold that is already lost. If the TTL can differ from the previous one, use
        ``declare_renewal`` instead, because the cluster may shorten the hold long before its answer arrives.
        """

    def declare_renewal(self, command: Command[Any], *, ttl: float | timedelta) -> None:
        """Declare that ``command`` makes the hold expire ``ttl`` seconds after it takes effect (SAFETY 80).

        If this cluster object submits the command, a later deadline is lowered before the command is sent, and an
        earlier one is raised by the answer. From then on, automatic renewals send this command too.
        """

    def declare_end(self, command: Command[Any]) -> None:
        """Declare that ``command`` ends the hold or gives it away (SAFETY 80).

        If this cluster object submits the command, alone or in a transaction, ``remaining()`` drops to zero before it
        is sent. The hold can be relied on again only if the command is known to have had no effect, for example
        because its branch of a conditional transaction did not run.

        The command must name the hold's token, and the state machine must refuse it if that token is stale.
        """

    def renew_by(self, renewal: Command[Any]) -> None:
        """Start renewing the hold periodically by sending the command ``renewal``.

        The hold is marked as lost if the cluster refuses a renewal or answers it with an empty tuple.
        """

    def end(self) -> None:
        """Record that the hold was released. It is no longer renewed, and can no longer be lost."""

    def end_by(self, command: Command[Any], *, what: str) -> bridge.SignalState:
        """Call ``end()``, and submit ``command`` without waiting. The command must be one that never blocks.

        The command must name the hold by its token, because it is repeated in the next session if this one is lost.

        As with ``submit_soon``, it takes effect before later calls.

        The returned flag is set when the command is answered or given up. Unless the command has succeeded, a
        warning is logged, which calls it ``what``.
        """

    def when_applied(self, command: Command[Any], applied: Callable[[], object]) -> None:
        """Register a callback for the case that the application itself submits ``command`` while this hold is active.

        For example, the application may release a lock as part of a transaction, and the callback lets the lock's
        handle notice. ``applied`` runs in the submitting thread after the command succeeds, and must neither block nor
        raise. Calling this method again replaces the callback.
        """

    def lose(self, *, handover: bool = False) -> None:
        """Mark the hold as lost now, even before its deadline, so that the code that relies on it stops.

        Pass ``handover=True`` if the cluster keeps the hold for this process until it is released. The hold's ``with``
        block can then still call the cluster. After ``end()``, this method only stops the calls of a running block.
        """

    def lose_when(self, command: Command[Any], *, handover: bool = False) -> None:
        """Mark the hold as lost as soon as the cluster answers or refuses ``command``.

        This method submits ``command``, which should be one that blocks in the cluster until the hold is revoked. The
        command is cancelled if the hold is released first. ``handover`` applies to an answer, and is as for ``lose``.
        """

    def return_by(self, command: Callable[[], Command[A]], returned: Callable[[A, float], object]) -> None:
        """Arrange to acquire this hold again if the session is lost before the hold has been released.

        Once a new session is open, ``command()`` is called to build the acquire command, which is then submitted.
        ``returned(answer, started)`` receives the answer, and the time from which the new ttl counts. It should start
        tracking the new grant. Both callbacks run on tauraft's background thread, and must neither block nor raise.
        """

    def body_begins(self, error: Callable[[], errors.TauraftError] | None = None) -> None:
        """Record that an async ``with`` block has started that will be cancelled if this hold is lost.

        Closing the cluster object waits briefly for the block to end before it releases the hold. Its calls are
        refused as ``block_begins`` describes.
        """

    def body_ended(self) -> None:
        """Record that the block passed to ``body_begins`` has ended, whether normally or by an exception."""

    def block_begins(
        self,
        error: Callable[[], errors.TauraftError] | None = None,
        *,
        delays_close: bool = True,
        ends_waits: bool = False,
    ) -> StoppableRun | None:
        """Record that the caller has entered a ``with`` block that is not cancelled if this hold is lost.

        From the loss until the end of the block, every call from the block to the cluster raises ``error()``, by
        default ``LockLost`` (SAFETY 81). So do the calls of the tasks that it has started, even after its end. With
        ``delays_close``, closing the cluster object waits for the block.

        With ``ends_waits``, the block's current and later waits for locks, queues, watches and the like also raise that
        error. This applies to all cluster objects, and even during a handover. The result is for tauraft's own use.
        """

    def block_ended(self) -> bool:
        """Record that the block reported to ``block_begins`` has ended, whether normally or by an exception.

        Return whether the loss of any hold of the kind ``"claim"`` has refused one of the block's calls.
        """

    def leaving(self) -> Work:
        """Mark the hold as being released, so that a concurrent ``close()`` waits for the release.

        Call this when the ``with`` block exits. It returns a ``Work`` object, and ``close()`` waits until you call that
        object's ``ended()``.
        """
