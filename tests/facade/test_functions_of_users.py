"""Tests that every API calls a user's function in the same way.

An awaitable result is either awaited or refused, so that a function whose body never ran does not count as done.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import itertools
import logging
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from typing import Any

import click
import pytest

import tauraft
from tauraft.cli.groups import LazyGroup
from tauraft.cli.main import main
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.node.plugins.hook_calls import HookCalls
from tauraft.testing import AsyncMemoryCluster, MemoryCluster
from tests.polling import wait_until


def plainly(function: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap ``function`` as many decorators do: the wrapper is a plain function, even around a coroutine function."""
    return wraps(function)(lambda *arguments: function(*arguments))


def nested(function: Callable[..., Any]) -> Callable[..., Any]:
    async def call(*arguments: Any) -> Any:
        return function(*arguments)  # not awaited

    return call


class Work:
    """Provides one function of each kind. When its body runs, each records its arguments in ``ran``."""

    def __init__(self) -> None:
        self.ran: list[Any] = []

    async def coroutine(self, *given: Any) -> bytes:
        await asyncio.sleep(0)
        self.ran.append(given)
        return b"done"

    def plain(self, *given: Any) -> bytes:
        self.ran.append(given)
        return b"done"

    async def __call__(self, *given: Any) -> bytes:
        return await self.coroutine(*given)

    def generator(self, *given: Any) -> Iterator[Any]:
        yield self.ran.append(given)


def of_every_kind(work: Work) -> dict[str, Callable[..., Any]]:
    return {
        "plain": work.plain,
        "coroutine": work.coroutine,
        "wrapped": plainly(work.coroutine),
        "wrapped plain": plainly(work.plain),
        "wrapped by one that forgets to await": nested(work.coroutine),
        "partial": partial(work.coroutine),
        "partial of an object": partial(work),
        "object": work,
        "wrapped object": plainly(work),
    }


KINDS = sorted(of_every_kind(Work()))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.backend("asyncio")
async def test_an_async_cluster_runs_each_kind_of_function_to_its_end(kind: str) -> None:
    work = Work()
    function = of_every_kind(work)[kind]
    async with AsyncMemoryCluster() as cluster:
        cluster.cron("@every 1d", name="job")(function)
        await cluster.schedules.trigger("job")
        while (await cluster.schedules.history("job"))[0].finished is None:
            await asyncio.sleep(0.001)
        assert (await cluster.schedules.history("job"))[0].state == "OK"
        assert len(work.ran) == 1
        assert await cluster.election("e").run(function) == b"done"
        assert await cluster.once("o").run(function) == b"done"
        assert await cluster.lock("l")(function)(7) == b"done"
        assert len(work.ran) == 4
        assert work.ran[-1] == (7,)


@pytest.mark.parametrize("kind", ["coroutine", "generator"])
def test_a_blocking_cluster_refuses_functions_that_return_coroutines_or_generators(kind: str) -> None:
    work = Work()
    function = plainly(getattr(work, kind))
    with MemoryCluster() as cluster:
        cluster.cron("@every 1d", name="job")(function)
        cluster.schedules.trigger("job")
        wait_until(lambda: cluster.schedules.history("job")[0].finished is not None, "it ended", timeout_s=5)
        (row,) = cluster.schedules.history("job")
        assert row.state == "FAILED"
        assert "returned a" in (row.error or "")
        for call in (cluster.election("e").run, cluster.once("o").run):
            with pytest.raises(TypeError, match="returned a"):
                call(function)
        with pytest.raises(TypeError, match="returned a"):
            cluster.lock("l")(function)()
        assert cluster.once("o").info().state == "idle"
    assert not work.ran


@contextlib.contextmanager
def managed(*given: Any) -> Iterator[None]:
    yield


@contextlib.asynccontextmanager
async def managed_in_a_loop(*given: Any) -> AsyncIterator[None]:
    yield


class Ledger:
    @contextlib.contextmanager
    def __call__(self, *given: Any) -> Iterator[None]:
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    "function",
    [managed, managed_in_a_loop, partial(managed, 1), Ledger(), Ledger().__call__, wraps(managed)(partial(managed))],
)
def test_a_callback_that_returns_a_context_manager_raises_type_error(function: Callable[..., Any]) -> None:
    async def story() -> None:
        async with AsyncMemoryCluster() as cluster:
            for call in (cluster.lock("l")(function), partial(cluster.election("e").run, function)):
                with pytest.raises(TypeError, match="returned a"):
                    await call()

    asyncio.run(story())
    with MemoryCluster() as cluster:
        for call in (cluster.lock("l")(function), partial(cluster.election("e").run, function)):
            with pytest.raises(TypeError, match="returned a"):
                call()
        assert not cluster.lock("l").locked()


def test_a_function_that_has_run_may_return_a_context_manager(caplog: pytest.LogCaptureFixture) -> None:
    with MemoryCluster() as cluster:

        @cluster.lock("l")
        def connect() -> Any:
            return managed(cluster.lock("l").locked())

        with connect(), connect():
            pass
    assert caplog.text.count("connect returned a context manager") == 1


def test_a_lazy_iterator_is_returned_unconsumed_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    with MemoryCluster() as cluster:
        queue = cluster.queue("q")
        queue.put_many([b"1", b"2", b"3"])

        @cluster.lock("l")
        def items() -> Iterator[bytes]:
            return (queue.pop().body for _ in range(queue.len()))

        assert [next(items()), next(items()), queue.len()] == [b"1", b"2", 1]
        assert next(cluster.lock("l")(lambda: map(str, itertools.count()))()) == "0"
    assert caplog.text.count("items returned a lazy iterator") == 1


def test_a_finished_result_is_returned_even_if_it_can_be_entered_or_iterated() -> None:
    with MemoryCluster() as cluster:
        for result in (io.StringIO("text"), contextlib.ExitStack(), iter([1]), threading.Lock()):
            assert cluster.lock("l")(lambda one: one)(result) is result


def test_work_that_a_function_passes_on_to_an_executor_is_waited_for() -> None:
    may_end, ended = threading.Event(), threading.Event()

    def work() -> None:
        may_end.wait(10)
        ended.set()

    with ThreadPoolExecutor() as executor, MemoryCluster() as cluster:
        cluster.cron("@every 1d", name="job")(lambda tick: executor.submit(work))
        cluster.schedules.trigger("job")
        wait_until(lambda: cluster.schedules.history("job")[0].state == "RUNNING", "it runs", timeout_s=5)
        may_end.set()
        wait_until(lambda: cluster.schedules.history("job")[0].state == "OK", "it ended", timeout_s=5)
        assert ended.is_set()


class Textless(Exception):
    """An exception whose ``__str__`` fails because an argument is missing, a typical bug in rarely raised classes."""

    def __str__(self) -> str:
        return self.args[1]  # type: ignore[no-any-return]


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (Textless(), "Textless: str() of the exception raised IndexError"),
        (FileNotFoundError("caf\udce9.txt"), "FileNotFoundError: caf?.txt"),
        (ValueError("a\0b"), "ValueError: a\0b"),
        (ValueError("x" * 2_000_000), "ValueError: xxx"),
        (ValueError(), "ValueError"),
    ],
    ids=["no text", "no UTF-8", "NUL", "long", "empty"],
)
def test_an_exception_with_any_message_fails_its_cron_run_or_claim(
    error: Exception, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    """If formatting the error failed, the cron run would stay RUNNING and the item claimed until the process exits."""
    caplog.set_level(logging.CRITICAL, "tauraft")  # pytest's workers cannot serialize such text

    def fail(tick: object) -> None:
        raise error

    with MemoryCluster() as cluster:
        cluster.cron("@every 1h", name="job")(fail)
        cluster.schedules.trigger("job")
        wait_until(lambda: cluster.schedules.history("job")[0].state == "FAILED", "the run has failed", timeout_s=5)
        assert (cluster.schedules.history("job")[0].error or "").startswith(text)

        queue = cluster.queue("q", max_attempts=1)
        queue.put(b"")
        with pytest.raises(type(error)), queue.claim():
            raise error
        with pytest.raises(tauraft.QueueEmpty):
            queue.claim(timeout=0)
        assert queue.dead()[0].history[0].startswith(f"nack: {text}")


def test_a_callback_that_returns_a_coroutine_is_an_error(caplog: pytest.LogCaptureFixture) -> None:
    callback: Any = plainly(Work().coroutine)
    with MemoryCluster() as cluster:
        with pytest.raises(TypeError, match="returned a coroutine"):
            cluster.election("e", on_elected=callback).campaign()
        assert cluster.election("e").leader() is None
        with pytest.raises(TypeError, match="returned a coroutine"):
            cluster.cyclic_barrier("b", 1, action=callback).wait()
        with caplog.at_level(logging.ERROR):
            lock = cluster.lock("l").acquire()
            lock.lost.add_callback(callback)
            lock._tenure.lose()
            wait_until(lambda: "returned a coroutine" in caplog.text, "it is said", timeout_s=5)


def test_an_authorize_hook_that_returns_a_coroutine_denies_the_request() -> None:
    class Plugin:
        @tauraft.hookimpl
        def tauraft_authorize(self) -> Any:
            return Work().coroutine()

    calls = HookCalls(find_plugins([Plugin()], autoload=False).hooks, int)
    assert calls.may("p", tauraft.keys.Rank.CLIENT, "/raft/x", "put") is False
    assert calls.failures.count == 1


def test_a_plugin_cli_command_that_returns_a_coroutine_exits_with_2(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = click.Command("mine", callback=Work().coroutine)
    monkeypatch.setattr(LazyGroup, "get_command", lambda group, context, name: command)
    with pytest.raises(SystemExit) as ended:
        main(["mine"])
    assert ended.value.code == 2
    assert "returned a coroutine" in capsys.readouterr().err


@pytest.mark.parametrize("kind", ["coroutine", "plain"])
def test_an_invalid_metrics_hook_is_logged_as_a_plugin_failure(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    """The metrics hook is either a coroutine function, or returns a callable that does not accept samples."""

    class Plugin:
        pass

    hook = Work().coroutine if kind == "coroutine" else lambda: lambda: None
    Plugin.tauraft_metrics = staticmethod(tauraft.hookimpl(wraps(hook)(lambda: hook())))  # type: ignore[attr-defined]
    with caplog.at_level(logging.ERROR), MemoryCluster(plugins=[Plugin()]) as cluster:
        cluster.kv.put("the node", b"goes on")
        wait_until(lambda: "tauraft_metrics of a plugin failed" in caplog.text, "it is said", timeout_s=5)
