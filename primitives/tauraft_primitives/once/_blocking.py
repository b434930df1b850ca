# Generated from tauraft_primitives.once.handle by `python -m tauraft.twin`; change that file, not this one.
"""The handles of ``once``: ``Once`` by name, and ``Turn`` for the one that runs the work.

``run`` either runs the work, under a turn, which is a hold (``tauraft.holds``), or waits for the result of the process that runs
it. The engine repeats the result until the cluster has accepted it, whatever happens to the caller meanwhile.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft import errors
from tauraft.fsm.checks import check_value
from tauraft.handle import Calls, Holder, Returned, as_bytes, check_name, check_patience
from tauraft.holds.blocking import Hold, SingleHoldBlock, next_attempt, wait_for
from tauraft.types import Bytes
from tauraft_primitives.once.messages import (
    AskOnce,
    Begin,
    Begun,
    Finish,
    ForgetOnce,
    GiveBackTurn,
    GiveUpTurn,
    HasTurn,
    OnceInfo,
)


class Turn(Hold):
    """The right to run the work. Give its fencing ``token`` to whatever the work writes to."""

    result: bytes | None = None  # of the work, once it is done

    def _finish(self, result: bytes) -> None:
        command = Finish(self.name, self.token, result)
        self.check()
        try:
            self._holder.submit(command)
        except errors.NotHolder:
            raise self._lost() from None
        except errors.Refused:
            raise
        except BaseException:
            # Interrupted, or without an answer: the work is done, so the engine repeats its result.
            self._end()
            self._holder.submit_soon(command)
            raise
        self.result = result
        self._end()


class Once:
    """Something by name that is done once. Made without I/O; may be shared by tasks and threads."""

    def __init__(self, holder: Holder, name: str) -> None:
        self.name = check_name(name)
        self._holder = holder

    def run(
        self, work: Callable[[Turn], Returned[Bytes | None]], *, timeout: float | None = None
    ) -> bytes:
        """Returns what ``work(turn)`` returned, here or in another process. None becomes empty bytes.

        While another process runs the work, this waits (``timeout``: ``WaitTimeout``). If ``work`` raises, or its process is lost, the next
        one that waits runs it. If the turn is lost, ``work`` is cancelled (blocking: it must look at ``turn.lost``), and ``LockLost`` is
        raised.
        """
        Calls.check(work, "work", ["turn"])
        wait_timeout = check_patience(timeout)
        with _AsyncOneTurn(self._holder, self.name, wait_timeout) as turn:
            if turn.result is None:
                found = Calls.of(work, turn)
                turn._finish(check_value(b"" if found is None else as_bytes(found, "result"), "result"))
        assert turn.result is not None
        return turn.result

    def result(self) -> bytes | None:
        """The result; None if the work is not done."""
        return (self.info()).result

    def info(self) -> OnceInfo:
        """Whether it is done, by whom and with what result; or who runs it, and who waits."""
        return self._holder.query(AskOnce(self.name))

    def forget(self) -> bool:
        """Let the work be done again. Returns False if it was not done."""
        return self._holder.submit(ForgetOnce(self.name))


class _AsyncOneTurn(SingleHoldBlock[Turn]):
    def __init__(self, holder: Holder, name: str, wait_timeout: float | None) -> None:
        super().__init__()
        self._holder = holder
        self._name = name
        self._wait_timeout = wait_timeout

    def _take(self) -> Turn:
        holder, name, attempt = self._holder, self._name, next_attempt()
        started = holder.now()

        def build(begun: Begun) -> Turn:
            turn = Turn(
                holder,
                "turn of",
                name,
                begun.token,
                holder.tenure(ttl=None, started=started, renewal=None),
                release=GiveUpTurn(name, begun.token),
                holds=HasTurn(name, begun.token),
            )
            if not begun.token:  # the work is done: there is no turn
                turn.result = begun.result
                turn._end()
            return turn

        command = Begin(name, holder.whoami(), self._wait_timeout, attempt)
        return wait_for(holder, command, self._wait_timeout, GiveBackTurn(name, attempt), build)
