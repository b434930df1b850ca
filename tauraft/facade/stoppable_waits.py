"""Withdraws the waiting commands of a cron run when the run is told to stop (SAFETY 81).

A thread cannot be cancelled, but one that waits for the cluster can be woken with an error. The command is withdrawn in
the same way as that of a cancelled task. ``engine.bridge`` ends the waits that involve no command.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from tauraft.client.waiters import Done, Submission
from tauraft.engine.bridge.calls import Post, Reply
from tauraft.engine.running_blocks import RunningBlock


class StoppableWaits:
    """The waiting commands of one cluster object that come from blocks with ``ends_waits``. Only the engine uses it."""

    def __init__(self, post: Post, abandon: Callable[[Reply], object]) -> None:
        self._post, self._abandon = post, abandon
        self._waits: dict[Reply, tuple[RunningBlock, Callable[[], object]]] = {}

    def send(
        self, block: RunningBlock, reply: Reply, submit: Callable[..., Submission], done: Done, *, is_wait: bool
    ) -> Submission:
        """Call ``submit(done=...)``, and fail ``reply`` if ``block`` loses its hold before the answer arrives.

        Without ``is_wait``, the command may be an ordinary write, and is withdrawn only if the cluster has queued it.
        """

        def is_waiting() -> bool:
            return is_wait or (isinstance(reply.held, Submission) and reply.held.is_queued)

        def stop() -> None:
            if is_waiting():
                self._post(self._stop, (reply,))

        def answered(data: Any, error: BaseException | None) -> None:
            if error is None and block.tenure.is_lost and is_waiting():
                stop()  # the withdrawal undoes the grant
            else:
                self.forget(reply)
                done(data, error)

        self._waits[reply] = block, stop
        block.tenure.add_hook(stop)
        try:
            return submit(done=answered)
        except BaseException:
            self.forget(reply)
            raise

    def forget(self, reply: Reply) -> None:
        if reply in self._waits:
            block, stop = self._waits.pop(reply)
            block.tenure.remove_hook(stop)

    def _stop(self, wrapped: tuple[Reply]) -> None:
        (reply,) = wrapped  # the test kit's engine would take a bare reply for a new call
        if reply in self._waits:
            error = self._waits[reply][0].loss()
            error.outcome = "unknown"  # makes the handle undo the command, as after a cancellation
            self.forget(reply)
            self._abandon(reply)
            reply.complete(None, error)
