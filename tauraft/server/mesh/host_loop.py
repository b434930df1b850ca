"""Runs work in the trio loop of a py-libp2p host, on behalf of the engine.

The host may run in any thread, including the caller's and the engine's own. While the engine closes, it never waits for
the host's loop, because the application may be blocking that loop, or may have stopped it.

Two properties of py-libp2p shape this module. An exception in one of the host's tasks stops the whole host, so tasks
that start here never raise. Cancelling a read or write can break the connection for all its streams, including the
application's. The engine therefore never cancels work in the host's loop, and only stops waiting for it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, TypeVar
from weakref import WeakKeyDictionary

import trio
from trio.lowlevel import TrioToken

from tauraft.errors import InvalidOption, Shutdown
from tauraft.util.addresses import split_address
from tauraft.util.logs import get_logger

R = TypeVar("R")

log = get_logger("tauraft.mesh")

RESPONSE_TIMEOUT_S: Final = 10.0
ADDRESSES_INTERVAL_S: Final = 5.0
_STOPPED: Final = "the libp2p host has stopped; close clusters and clients before their host"

_callers_loops: WeakKeyDictionary[Any, TrioToken] = WeakKeyDictionary()


def nursery_of(host: Any) -> trio.Nursery:
    """Return the nursery in which ``host`` runs its tasks. Raises ``InvalidOption`` if the host is not running."""
    network = host.get_network()
    nursery: trio.Nursery | None = network.background_nursery
    if nursery is None or not network.get_manager().is_running:
        raise InvalidOption(
            "the libp2p host is not running; start the cluster or client inside `async with host.run(...)`",
            option="host",
        )
    return nursery


def remember_loop(host: Any) -> None:
    """Remember the calling thread's trio loop, if it has one, as the loop that probably runs the libp2p ``host``.

    ``token_of`` uses the remembered loop if the installed version of trio does not reveal which loop runs the host.
    """
    with suppress(RuntimeError):
        _callers_loops[host] = trio.lowlevel.current_trio_token()


def token_of(host: Any) -> TrioToken:
    """Return the ``TrioToken`` with which other threads can schedule calls in the libp2p host's event loop.

    Raises ``InvalidOption`` if that loop cannot be found.
    """
    token = _loop_of_task(nursery_of(host).parent_task) or _callers_loops.get(host)
    if token is None:
        raise InvalidOption(
            "with this version of trio, tauraft cannot find the libp2p host's event loop from outside; create the "
            "cluster or client inside `async with host.run(...)`",
            option="host",
        )
    return token


def _loop_of_task(task: trio.lowlevel.Task) -> TrioToken | None:
    """Return the ``TrioToken`` of the event loop that runs ``task``.

    Trio has no public way to get it from another thread, so this reads a private attribute of the task. Return None if
    the installed version of trio lacks that attribute.
    """
    get_token = getattr(getattr(task, "_runner", None), "current_trio_token", None)
    return None if get_token is None else get_token()


class HostLoop:
    """Lets tauraft's engine use a py-libp2p ``host`` that runs in any trio event loop.

    Create this object in the engine's loop, and then call ``open``.

    When a peer has authenticated on one of the host's streams, ``on_authenticated`` is called in the engine's loop with
    the peer's address.
    """

    def __init__(self, host: Any, on_authenticated: Callable[[Any], object] | None = None) -> None:
        self.on_authenticated = on_authenticated
        self.host, self.network = host, host.get_network()
        self.peer_id = str(host.get_id())
        self.places: tuple[str, ...] = ()  # the addresses that the host advertises, without its peer id
        self._nursery, self._token = nursery_of(host), token_of(host)
        self._engine = trio.lowlevel.current_trio_token()
        self._watching = trio.CancelScope()
        self._has_responded, self._has_stopped = trio.Event(), trio.Event()

    # Called in the engine's loop.

    async def open(self) -> None:
        """Wait until the host's loop has responded. Raises ``Shutdown`` if it is blocked or has ended."""
        self.call(self.start_task, self._watch)
        with trio.move_on_after(RESPONSE_TIMEOUT_S):
            await self._has_responded.wait()
            return
        raise Shutdown(
            f"the event loop of the libp2p host did not respond within {RESPONSE_TIMEOUT_S:g} s; nothing was started. "
            "A blocking Cluster or Client must not be called in that loop: use AsyncCluster or AsyncClient there, or "
            "call it from another thread"
        )

    def close(self) -> None:
        self.call(self._watching.cancel)

    async def raise_when_stopped(self) -> None:
        await self._has_stopped.wait()
        raise Shutdown(_STOPPED)

    def call(self, function: Callable[..., object], *arguments: Any) -> None:
        """Call ``function`` in the host's loop, after all earlier calls. Nothing happens if that loop has ended."""
        _call_in(self._token, function, *arguments)

    async def run(self, function: Callable[[], Awaitable[R]], discard: Callable[[R], object]) -> R:
        """From the engine's event loop, run ``function`` in the libp2p host's event loop and wait for it.

        Return the function's result, or raise its exception.

        If this call is cancelled, ``function`` still runs to its end, and its result is passed to ``discard`` for
        cleanup. ``discard`` must be safe to call in both event loops.
        """
        send, receive = trio.open_memory_channel[R | Exception](1)

        def deliver(outcome: R | Exception) -> None:
            try:
                send.send_nowait(outcome)
            except trio.BrokenResourceError:
                drop(outcome)

        def drop(outcome: R | Exception) -> None:
            if not isinstance(outcome, Exception):
                discard(outcome)

        async def task() -> None:
            outcome: R | Exception
            try:
                outcome = await function()
            except Exception as error:
                outcome = error
            if not self.call_engine(deliver, outcome):
                drop(outcome)

        self.call(self.start_task, task)
        with receive:
            try:
                outcome = await receive.receive()
            except trio.Cancelled:
                with suppress(trio.WouldBlock):
                    drop(receive.receive_nowait())
                raise
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    # Called in the host's loop.

    def start_task(self, function: Callable[..., Awaitable[object]], *arguments: Any) -> None:
        """Start a task in the host's loop. The task is cancelled when the host stops.

        Raises ``RuntimeError`` if the host has already stopped.
        """
        self._nursery.start_soon(contained, function, *arguments)

    def call_engine(self, function: Callable[..., object], *arguments: Any) -> bool:
        """Call ``function`` in the engine's loop. Return False if that loop has ended."""
        return _call_in(self._engine, function, *arguments)

    async def _watch(self) -> None:
        """Keep ``places``, the host's advertised addresses, up to date.

        When the host stops, it cancels this task, which then notifies the engine.
        """
        try:
            with self._watching:
                self._read_places()
                self.call_engine(self._has_responded.set)
                while True:
                    await trio.sleep(ADDRESSES_INTERVAL_S)
                    self._read_places()
        finally:
            self.call_engine(self._has_stopped.set)

    def _read_places(self) -> None:
        try:
            self.places = tuple(split_address(str(address))[0] for address in self.host.get_addrs())
        except Exception:  # the application's ``addrs_factory`` may raise
            log.exception("the addresses of the libp2p host could not be read")


async def contained(function: Callable[..., Awaitable[object]], *arguments: Any) -> None:
    """Run ``function`` and log its exception, which would otherwise stop the host."""
    try:
        await function(*arguments)
    except* Exception as errors:
        log.debug("a task on the libp2p host failed: %r", errors.exceptions)


def _call_in(token: TrioToken, function: Callable[..., object], *arguments: Any) -> bool:
    def call() -> None:
        try:
            function(*arguments)
        except Exception as error:  # an uncaught exception would end the whole loop
            log.debug("a call between the engine and the libp2p host failed: %r", error)

    try:
        token.run_sync_soon(call)
    except trio.RunFinishedError:
        return False
    return True
