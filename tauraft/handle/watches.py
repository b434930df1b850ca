"""The iterators that follow a table's rows, and convert the changes to a handle's own events."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import timedelta
from typing import Any, Final, Generic, Protocol, Self, TypeVar

from tauraft import errors
from tauraft.client.watch import Subscription, WatchRequest, decode_arrived
from tauraft.engine.refusals import Refusals, paced
from tauraft.handle.arguments import check_patience
from tauraft.handle.blocks import AsyncWith, With

R = TypeVar("R")
S = TypeVar("S")


_NOTHING: Final[Any] = object()


_CUT_OFF: Final = "the watch is cut off from the cluster, so it may be missing changes"


class _Watcher(Protocol):
    """The methods of a cluster object that a watch calls."""

    @property
    def is_forked(self) -> bool: ...
    def now(self) -> float: ...
    def close_watch(self, subscription: Subscription) -> None: ...


class _AsyncWatchOpener(_Watcher, Protocol):
    async def open_watch(self, request: WatchRequest) -> Subscription: ...


class _WatchOpener(_Watcher, Protocol):
    def open_watch(self, request: WatchRequest) -> Subscription: ...


class _Watch(Generic[R]):
    """The common base of ``AsyncWatch`` and ``Watch``.

    ``translate`` converts each received change into a list of events.
    """

    def __init__(self, caller: Any, request: WatchRequest, translate: Callable[[Any], Iterable[R]]) -> None:
        self._caller = caller
        self._request = request
        self._translate = translate
        self._subscription: Subscription | None = None
        self._is_entered = False
        self._refusals = Refusals()
        self._events: deque[R] = deque()  # the undelivered events of the last frame

    @property
    def is_cut_off(self) -> bool:
        """Whether the watch has lost contact with the cluster's leader, and may be missing recent changes.

        This becomes True 4 to 7 s after contact is lost. The watch keeps reconnecting, and then delivers all the
        changes that it missed.
        """
        return self._entered().is_cut_off

    def _enter(self) -> None:
        if self._is_entered:
            raise errors.InvalidArgument("a watch can be entered only once; create a new one", option="watch")
        self._is_entered = True

    def _entered(self) -> Subscription:
        if self._subscription is None:
            raise errors.InvalidArgument(
                "the watch is not started; enter it with `with` or `async with` first", option="watch"
            )
        if self._caller.is_forked:
            raise errors.ForkedProcess("this watch was started before a fork; make a new one in the child")
        return self._subscription

    def _take(self, subscription: Subscription) -> Any:
        """Return the next event, or ``_NOTHING`` if there is none yet. Raise the error that ended the watch, if any."""
        events = self._events
        while True:
            try:
                return events.popleft()
            except IndexError:
                try:
                    arrived = subscription.feed.take()
                except errors.Shutdown as error:
                    self._refusals.counted(error)
                    raise
            if arrived is None:
                if self._request.requires_leader and subscription.is_cut_off:
                    raise errors.NoLeader(
                        f"{_CUT_OFF}. Once a leader can be reached, the watch delivers the changes that it missed"
                    )
                return _NOTHING
            events.extend(self._translate(decode_arrived(self._request.table, arrived)))

    def _leave(self) -> None:
        if self._subscription is not None:
            self._caller.close_watch(self._subscription)

    def _wait_timeout(self) -> errors.WaitTimeout:
        if self.is_cut_off:
            return errors.WaitTimeout(f"no event arrived in time, and {_CUT_OFF}; it keeps trying to reach a leader")
        return errors.WaitTimeout("no event arrived in time; the watch continues")


class AsyncWatch(AsyncWith, _Watch[R]):
    """A stream of events that ``AsyncSubmitter.watch`` returns. The stream starts when its ``async with`` is entered.

        async with cluster.kv.watch("k") as watch:
            async for event in watch:
                ...

    Several tasks may iterate over one watch. Each event goes to one of them.
    """

    _caller: _AsyncWatchOpener

    def map(self, translate: Callable[[R], Iterable[S]]) -> AsyncWatch[S]:
        """Return a copy of this watch whose events are converted by ``translate``. The copy has not started yet.

        ``translate`` takes one event, and returns any number of events to yield in its place.
        """
        before = self._translate
        return AsyncWatch(
            self._caller, self._request, lambda frame: (made for item in before(frame) for made in translate(item))
        )

    def require_leader(self) -> AsyncWatch[R]:
        """Return a new, unstarted watch that raises ``NoLeader`` instead of waiting when it cannot reach a leader.

        Events that have already arrived are yielded first. The watch remains usable after the error, and continues
        without a gap when the cluster can be reached again.
        """
        return AsyncWatch(self._caller, replace(self._request, requires_leader=True), self._translate)

    @paced
    async def __aenter__(self) -> Self:
        self._enter()
        self._subscription = await self._caller.open_watch(self._request)
        return self

    async def __aexit__(self, *exc: object) -> None:
        self._leave()

    @paced
    async def next(self, timeout: float | timedelta | None = None) -> R:
        """Return the next event. If none arrives in time, raise ``WaitTimeout``; the watch remains usable."""
        import anyio.lowlevel

        wait_timeout = check_patience(timeout)
        subscription = self._entered()
        if not self._events:
            await anyio.lowlevel.checkpoint()  # lets other tasks run, even if events come faster than they are used
        give_up = None if wait_timeout is None else self._caller.now() + wait_timeout
        while True:
            found = self._take(subscription)
            if found is not _NOTHING:
                event: R = found
                return event
            left = None if give_up is None else give_up - self._caller.now()
            if left is not None and left <= 0:
                raise self._wait_timeout()
            await subscription.feed.wait(left)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> R:
        return await self.next()


class Watch(With, _Watch[R]):
    """The sync version of ``AsyncWatch``, which threads may share.

    with cluster.kv.watch("k") as watch:
        for event in watch:
            ...
    """

    _caller: _WatchOpener

    def map(self, translate: Callable[[R], Iterable[S]]) -> Watch[S]:
        """Return a copy of this watch whose events are converted by ``translate``. The copy has not started yet.

        ``translate`` takes one event, and returns any number of events to yield in its place.
        """
        before = self._translate
        return Watch(
            self._caller, self._request, lambda frame: (made for item in before(frame) for made in translate(item))
        )

    def require_leader(self) -> Watch[R]:
        """Return a new, unstarted watch that raises ``NoLeader`` instead of waiting when it cannot reach a leader.

        Events that have already arrived are yielded first. The watch remains usable after the error, and continues
        without a gap when the cluster can be reached again.
        """
        return Watch(self._caller, replace(self._request, requires_leader=True), self._translate)

    @paced
    def __enter__(self) -> Self:
        self._enter()
        self._subscription = self._caller.open_watch(self._request)
        return self

    def __exit__(self, *exc: object) -> None:
        self._leave()

    @paced
    def next(self, timeout: float | timedelta | None = None) -> R:
        """Return the next event. If none arrives in time, raise ``WaitTimeout``; the watch remains usable."""
        wait_timeout = check_patience(timeout)
        subscription = self._entered()
        give_up = None if wait_timeout is None else self._caller.now() + wait_timeout
        while True:
            found = self._take(subscription)
            if found is not _NOTHING:
                event: R = found
                return event
            left = None if give_up is None else give_up - self._caller.now()
            if left is not None and left <= 0:
                raise self._wait_timeout()
            subscription.feed.wait_blocking(left)

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        return self.next()
