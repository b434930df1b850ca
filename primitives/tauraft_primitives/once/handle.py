"""The handles of ``once``: ``AsyncOnce`` by name, and ``AsyncTurn`` for the one that runs the work.

``run`` either runs the work, under a turn, which is a hold (``tauraft.holds``), or waits for the result of the process that runs
it. The engine repeats the result until the cluster has accepted it, whatever happens to the caller meanwhile.

The sync version, ``_blocking.py``, is generated from this file.
"""

from __future__ import annotations

from collections.abc import Callable

from tauraft import errors
from tauraft.fsm.checks import check_value
from tauraft.handle import AsyncCalls, AsyncHolder, AsyncReturned, as_bytes, check_name, check_patience
from tauraft.holds import AsyncHold, AsyncSingleHoldBlock, next_attempt, wait_for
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


class AsyncTurn(AsyncHold):
    """The right to run the work. Give its fencing ``token`` to whatever the work writes to."""

    result: bytes | None = None  # of the work, once it is done

    async def _finish(self, result: bytes) -> None:
        command = Finish(self.name, self.token, result)
        self.check()
        try:
            await self._holder.submit(command)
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


class AsyncOnce:
    """Something by name that is done once. Made without I/O; may be shared by tasks and threads."""

    def __init__(self, holder: AsyncHolder, name: str) -> None:
        self.name = check_name(name)
        self._holder = holder

    async def run(
        self, work: Callable[[AsyncTurn], AsyncReturned[Bytes | None]], *, timeout: float | None = None
    ) -> bytes:
        """Returns what ``work(turn)`` returned, here or in another process. None becomes empty bytes.

        While another process runs the work, this waits (``timeout``: ``WaitTimeout``). If ``work`` raises, or its process is lost, the next
        one that waits runs it. If the turn is lost, ``work`` is cancelled (blocking: it must look at ``turn.lost``), and ``LockLost`` is
        raised.
        """
        AsyncCalls.check(work, "work", ["turn"])
        wait_timeout = check_patience(timeout)
        async with _AsyncOneTurn(self._holder, self.name, wait_timeout) as turn:
            if turn.result is None:
                found = await AsyncCalls.of(work, turn)
                await turn._finish(check_value(b"" if found is None else as_bytes(found, "result"), "result"))
        assert turn.result is not None
        return turn.result

    async def result(self) -> bytes | None:
        """The result; None if the work is not done."""
        return (await self.info()).result

    async def info(self) -> OnceInfo:
        """Whether it is done, by whom and with what result; or who runs it, and who waits."""
        return await self._holder.query(AskOnce(self.name))

    async def forget(self) -> bool:
        """Let the work be done again. Returns False if it was not done."""
        return await self._holder.submit(ForgetOnce(self.name))


class _AsyncOneTurn(AsyncSingleHoldBlock[AsyncTurn]):
    def __init__(self, holder: AsyncHolder, name: str, wait_timeout: float | None) -> None:
        super().__init__()
        self._holder = holder
        self._name = name
        self._wait_timeout = wait_timeout

    async def _take(self) -> AsyncTurn:
        holder, name, attempt = self._holder, self._name, next_attempt()
        started = holder.now()

        def build(begun: Begun) -> AsyncTurn:
            turn = AsyncTurn(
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
        return await wait_for(holder, command, self._wait_timeout, GiveBackTurn(name, attempt), build)
