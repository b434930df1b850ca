"""Isolates the exceptions that a plugin raises, whether in a hook or in an object that a hook has returned.

Each plugin is called on its own, so one that fails does not keep the others from being called. ``SystemExit`` is caught
like any other exception, because it would end the engine with every node of the process.

A node can continue without a discoverer, so those failures are logged and retried. It cannot continue without its log
store or its transport, so it stops with an error that names the plugin.
"""

from __future__ import annotations

import traceback
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import trio

from tauraft.discovery.discovery import Discoverer, Found
from tauraft.errors import DataDirectoryError, InvalidOption, Shutdown, TauraftError
from tauraft.hookspecs.plugin_finder import described
from tauraft.limits import SECOND_NS
from tauraft.storage.log_store import StorageError, StorageFailed
from tauraft.util.logs import get_logger

LOG_EVERY_NS: Final = 60 * SECOND_NS  # the minimum time between two log lines for one plugin and hook
FIRST_RETRY_S: Final = 0.5
LONGEST_RETRY_S: Final = 30.0
_log = get_logger("tauraft.plugins")


class PluginFailures:
    """Counts and logs the exceptions of one node's plugins."""

    def __init__(self, clock_ns: Callable[[], int]) -> None:
        self.count = 0
        self._clock_ns = clock_ns
        self._logged_at_ns: dict[tuple[str, str], int] = {}

    def note(self, plugin: str, what: str, error: BaseException) -> None:
        self.count += 1
        now_ns, last_ns = self._clock_ns(), self._logged_at_ns.get((plugin, what))
        if last_ns is None or now_ns - last_ns >= LOG_EVERY_NS:
            self._logged_at_ns[plugin, what] = now_ns
            _log.error("%s of a plugin failed (%s): %s", what, plugin, described(error), exc_info=error)

    @contextmanager
    def contained(self, plugin: str, what: str) -> Iterator[None]:
        """Log and count any exception from the ``with`` block, and suppress it. Only a cancellation propagates."""
        try:
            yield
        except trio.Cancelled, GeneratorExit:
            raise
        except BaseException as error:
            # A cancellation inside an exception group is raised again at the next checkpoint.
            self.note(plugin, what, error)


def missing_from_plugins(option: str, name: str, failed: Sequence[str]) -> InvalidOption:
    """Return the error for a discoverer or log store that no plugin provides.

    ``failed`` lists the plugins' hooks that raised an exception.
    """
    if failed:
        return InvalidOption(f"{option}={name!r}: no plugin provided it, and {'; '.join(failed)}", option=option)
    return InvalidOption(
        f"{option}={name!r}: no plugin of this process provides it; install that plugin or pass it in plugins=",
        option=option,
    )


class GuardedDiscoverer:
    """A plugin's ``Discoverer`` whose methods never raise. A failed ``announce`` or ``find`` is retried."""

    def __init__(self, discoverer: Discoverer, failures: PluginFailures) -> None:
        """Wrap a discoverer. Any exception from reading its ``name`` or ``minimum_s`` propagates."""
        self.name, self._minimum_s = str(discoverer.name), float(discoverer.minimum_s)
        self._discoverer, self._failures = discoverer, failures
        self._unannounced: tuple[str, Sequence[str]] | None = None
        self._announce_failed = trio.Event()

    @property
    def minimum_s(self) -> float:
        with self._failures.contained(self.name, "the discoverer's minimum_s"):
            self._minimum_s = float(self._discoverer.minimum_s)
        return self._minimum_s

    async def announce(self, peer_id: str, addresses: Sequence[str]) -> None:
        self._unannounced = None
        with self._failures.contained(self.name, "the discoverer's announce()"):
            await self._discoverer.announce(peer_id, addresses)
            return
        self._unannounced = peer_id, addresses
        self._announce_failed.set()

    async def keep_announcing(self) -> None:
        """Retry the discoverer's ``announce()`` whenever it has failed. This task runs until it is cancelled."""
        while True:
            await self._announce_failed.wait()
            for pause_s in _pauses():
                await trio.sleep(pause_s)
                if self._unannounced is None:
                    break
                await self.announce(*self._unannounced)
            self._announce_failed = trio.Event()

    async def withdraw(self) -> None:
        self._unannounced = None
        with self._failures.contained(self.name, "the discoverer's withdraw()"):
            await self._discoverer.withdraw()

    def look(self) -> Sequence[Found]:
        with self._failures.contained(self.name, "the discoverer's look()"):
            return [_checked(found) for found in self._discoverer.look()]
        return ()

    async def find(self) -> AsyncIterator[Found]:
        for pause_s in _pauses():
            with self._failures.contained(self.name, "the discoverer's find()"):
                async for found in self._discoverer.find():
                    yield _checked(found)
                return
            await trio.sleep(pause_s)


def _pauses() -> Iterator[float]:
    pause_s = FIRST_RETRY_S
    while True:
        yield pause_s
        pause_s = min(2 * pause_s, LONGEST_RETRY_S)


def _checked(found: Found) -> Found:
    addresses = tuple(found.addresses)
    is_text = isinstance(found.peer_id, str | None) and all(isinstance(address, str) for address in addresses)
    if not is_text or isinstance(found.addresses, str):
        raise TypeError(f"expected a peer id (str or None) and a tuple of str addresses, got {found!r:.100}")
    return Found(found.peer_id, addresses, bool(getattr(found, "is_running", False)))


class LogStoreFailed(StorageFailed, DataDirectoryError):
    """A plugin's log store raised an exception that the ``LogStore`` contract does not allow."""


class GuardedLogStore:
    """A plugin's ``LogStore`` that turns any exception outside the contract into ``LogStoreFailed``."""

    def __init__(self, store: object, name: str) -> None:
        self._store, self._name = store, name

    def __getattr__(self, attribute: str) -> Any:
        if attribute in ("prepare", "bytes_after") and not hasattr(self._store, attribute):
            raise AttributeError(attribute)  # these methods are optional
        value = self._call(attribute, getattr, self._store, attribute)
        if callable(value):
            value = partial(self._call, attribute, value)
            setattr(self, attribute, value)  # later calls bypass ``__getattr__``
        return value

    def _call(self, attribute: str, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        try:
            return function(*arguments, **keywords)
        except StorageError, TauraftError:
            raise
        except BaseException as error:
            raise LogStoreFailed(
                f"the log store {self._name} of a plugin failed in {attribute} ({described(error)}). What it has "
                "written is unknown, so this member has stopped. Fix the cause and restart it."
            ) from error


def blame_transport(error: BaseException, transport: object, plugin: str) -> Shutdown | None:
    """Return an error that names the plugin if ``error`` came out of its transport's code, and None otherwise."""
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, (blame_transport(one, transport, plugin) for one in error.exceptions)), None)
    if isinstance(error, TauraftError | trio.Cancelled):
        return None
    modules = {kind.__module__ for kind in type(transport).__mro__ if not kind.__module__.startswith("tauraft.")}
    if not any(frame.f_globals.get("__name__") in modules for frame, _ in traceback.walk_tb(error.__traceback__)):
        return None
    blamed = Shutdown(
        f"the transport of the plugin {plugin} failed ({described(error)}), so this member has stopped. Fix the cause "
        "and restart it."
    )
    blamed.__cause__ = error
    return blamed
