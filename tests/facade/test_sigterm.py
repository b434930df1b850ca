"""Tests ``signals=True``: SIGTERM exits the cluster object's block, and the program's own handler is restored."""

from __future__ import annotations

import os
import signal
import threading

import anyio
import pytest

import tauraft
from tauraft import errors
from tauraft.commands import Ack
from tauraft.facade import sigterm
from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives
from tauraft.facade.caller import AsyncCaller
from tauraft.facade.drain import Drain
from tauraft.facade.primitives import AsyncPrimitives
from tests.async_tests import on_both_backends
from tests.facade.concurrency import InThread
from tests.facade.facades import NAMESPACE
from tests.polling import wait_until
from tests.project.fresh_process import in_fresh_process
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([])


def heeding(host: MachineHost) -> Primitives:
    return Primitives(NAMESPACE, Caller(host.open, timeout=5, session_ttl=10, label="test"), signals=True)


def told() -> None:
    os.kill(os.getpid(), signal.SIGTERM)


def test_a_blocking_block_is_left_with_system_exit_and_closed(host: MachineHost) -> None:
    before = signal.getsignal(signal.SIGTERM)
    cluster = heeding(host)
    with pytest.raises(SystemExit) as exit_, cluster:
        told()
        threading.Event().wait(10)
    assert exit_.value.code == 0 and cluster._caller.lifecycle.has_ended
    assert signal.getsignal(signal.SIGTERM) is before


def test_the_block_restores_the_sigterm_handler_and_propagates_exceptions(host: MachineHost) -> None:
    before = signal.getsignal(signal.SIGTERM)
    with pytest.raises(ValueError, match="the program's"), heeding(host):
        assert signal.getsignal(signal.SIGTERM) is not before
        raise ValueError("the program's")
    assert signal.getsignal(signal.SIGTERM) is before


@on_both_backends
async def test_an_async_block_is_cancelled_and_closed(host: MachineHost) -> None:
    cluster = AsyncPrimitives(NAMESPACE, AsyncCaller(host.open, timeout=5, session_ttl=10, label="test"), signals=True)
    has_left = False
    with pytest.raises(SystemExit):
        async with cluster:
            try:
                told()
                await cluster.session.lost.wait(10)
            finally:
                has_left = True
    assert has_left and cluster._caller.lifecycle.has_ended


@on_both_backends
async def test_an_error_of_the_block_itself_is_not_hidden(host: MachineHost) -> None:
    cluster = AsyncPrimitives(NAMESPACE, AsyncCaller(host.open, timeout=5, session_ttl=10, label="test"), signals=True)
    with pytest.raises(ValueError, match="while it ended"):
        async with cluster:
            told()
            raise ValueError("while it ended")


def test_the_signals_option_needs_the_main_thread_and_a_bool(host: MachineHost) -> None:
    with pytest.raises(errors.InvalidOption, match="only in the main thread"):
        InThread(lambda: heeding(host).__enter__()).value()
    with pytest.raises(TypeError, match="signals must be a bool"):
        tauraft.Cluster(NAMESPACE, signals=1)  # type: ignore[arg-type]


WORKER = {"storage": "memory", "expect": 1, "signals": True, "shutdown_timeout": 600}


@pytest.mark.parametrize("then", ["claims", "sleeps", "returns"])
def test_a_worker_finishes_its_item_and_exits_whatever_it_does_next(then: str, monkeypatch: pytest.MonkeyPatch) -> None:
    before = signal.getsignal(signal.SIGTERM)
    with tauraft.Cluster(NAMESPACE, storage="memory", expect=1) as other:
        mail = other.queue("mail")  # the claims of every cluster object count
        mail.put_many(["first", "second"])
        with pytest.raises(SystemExit) as exit_, tauraft.Cluster(NAMESPACE, **WORKER):
            with mail.claim():
                signal.raise_signal(signal.SIGTERM)
            if then == "claims":
                mail.claim().ack()
            elif then == "sleeps":
                monkeypatch.setattr(Drain, "has_time_left", lambda self: False)
                threading.Event().wait()
        with mail.claim() as item:
            assert (item.body, item.attempts, exit_.value.code) == (b"second", 1, 0)
    assert signal.getsignal(signal.SIGTERM) is before


def test_an_item_is_aborted_after_the_shutdown_timeout() -> None:
    with pytest.raises(SystemExit), tauraft.Cluster(NAMESPACE, **WORKER | {"shutdown_timeout": 0.05}) as cluster:
        cluster.queue("mail").put("hangs")
        with cluster.queue("mail").claim():
            told()
            threading.Event().wait()


def test_an_idle_worker_exits_at_once_although_it_holds_a_lock() -> None:
    with pytest.raises(SystemExit), tauraft.Cluster(NAMESPACE, **WORKER) as cluster, cluster.lock("only worker"):
        signal.raise_signal(signal.SIGTERM)
        pytest.fail("the handler returned")


def test_a_second_sigterm_during_an_item_goes_to_the_previous_handler(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sigterm, "SAME_SIGTERM_S", 0)
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt), tauraft.Cluster(NAMESPACE, **WORKER) as cluster:
            cluster.queue("mail").put("long")
            with cluster.queue("mail").claim():
                signal.raise_signal(signal.SIGTERM)
                signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, before)


@on_both_backends
async def test_a_task_finishes_its_item_before_the_block_is_cancelled() -> None:
    finished = []

    async def work() -> None:
        while True:
            async with cluster.queue("mail").claim() as item:
                if not finished:
                    signal.raise_signal(signal.SIGTERM)
                    await anyio.sleep(0.05)
            await anyio.sleep(0.1)  # the code after the item finishes too
            finished.append(item.body)

    with pytest.raises(SystemExit):
        async with tauraft.AsyncCluster(NAMESPACE, **WORKER) as cluster, anyio.create_task_group() as tasks:
            await cluster.queue("mail").put_many(["first", "second"])
            tasks.start_soon(work)
    assert finished == [b"first"]


def test_a_run_that_fails_while_the_block_exits_is_lost_and_the_cleanup_can_trigger_another() -> None:
    cluster = tauraft.Cluster(NAMESPACE, **WORKER)
    begun, database_closed, flushed = threading.Event(), threading.Event(), threading.Event()
    cluster.cron("@yearly", name="flush")(lambda tick: flushed.set())

    @cluster.cron("@yearly", name="job", run_now=True, delivery="at_most_once")
    def job(tick: tauraft.Tick) -> None:
        begun.set()
        assert not database_closed.wait(60)

    with pytest.raises(SystemExit), cluster:
        try:
            assert begun.wait(30)
            signal.raise_signal(signal.SIGTERM)
        finally:
            database_closed.set()
            wait_until(lambda: cluster.schedules.history("job")[0].state == "LOST")
            cluster.schedules.trigger("flush")
            assert flushed.wait(30)
    begun.clear()
    with cluster:
        assert begun.wait(30)


@pytest.mark.parametrize("how", ["acknowledged in a transaction", "left to expire"])
def test_a_worker_is_idle_once_it_is_done_with_a_claim_that_had_no_block(how: str) -> None:
    with pytest.raises(SystemExit), tauraft.Cluster(NAMESPACE, **WORKER) as cluster:
        cluster.queue("mail").put("first")
        item = cluster.queue("mail").claim()
        if how == "left to expire":
            del item
        else:
            cluster.transaction(Ack(item.token))
        signal.raise_signal(signal.SIGTERM)
        pytest.fail("the handler returned")


def test_a_block_may_finish_after_a_transaction_has_acknowledged_its_item() -> None:
    finished = []
    with pytest.raises(SystemExit), tauraft.Cluster(NAMESPACE, **WORKER) as cluster:
        cluster.queue("mail").put("first")
        with cluster.queue("mail").claim() as item:
            cluster.transaction(Ack(item.token))
            signal.raise_signal(signal.SIGTERM)
            finished.append(item.body)
    assert finished == [b"first"]


def test_a_worker_stays_busy_after_its_acknowledgement() -> None:
    with tauraft.Cluster(NAMESPACE, **WORKER) as cluster:
        cluster.queue("mail").put("first")
        with cluster.queue("mail").claim():
            drain = Drain([cluster._caller.work], 5, lambda: 0)
        assert drain.busy_workers()


def test_a_worker_begins_no_item_that_it_has_claimed_in_advance() -> None:
    finished = []
    with tauraft.Cluster(NAMESPACE, storage="memory", expect=1) as other:
        mail = other.queue("mail")
        mail.put_many(["first", "second"])
        with pytest.raises(SystemExit), tauraft.Cluster(NAMESPACE, **WORKER):
            for item in mail.claim_many(2):
                with item:
                    if not finished:
                        signal.raise_signal(signal.SIGTERM)
                finished.append(item.body)
        assert (finished, mail.claim().attempts) == ([b"first"], 1)


def test_an_item_that_is_buried_after_a_sigterm_is_delivered_again() -> None:
    with pytest.raises(SystemExit), tauraft.Cluster(NAMESPACE, **WORKER) as cluster:
        cluster.queue("mail").put("first")
        with cluster.queue("mail").claim() as item:
            signal.raise_signal(signal.SIGTERM)
            item.bury("the converter has died")
        assert cluster.queue("mail").stats().ready == 1


def test_the_main_threads_item_can_wait_for_another_worker() -> None:
    with pytest.raises(SystemExit), tauraft.Cluster(NAMESPACE, **WORKER) as cluster:
        cluster.queue("mail").put_many(["first", "its part"])
        item = cluster.queue("mail").claim()
        signal.raise_signal(signal.SIGTERM)
        InThread(lambda: cluster.queue("mail").claim().ack()).value()
        item.ack()


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_duplicate_sigterm_is_ignored_until_the_close_has_ended(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sigterm, "SAME_SIGTERM_S", 600)
    cluster = (tauraft.Cluster if kind == "sync" else tauraft.AsyncCluster)(NAMESPACE, **WORKER)
    monkeypatch.setattr(cluster._background, "drain", lambda: signal.raise_signal(signal.SIGTERM))

    async def main() -> None:
        async with cluster:
            signal.raise_signal(signal.SIGTERM)

    passed_on = []
    before = signal.signal(signal.SIGTERM, lambda *_: passed_on.append(True))
    try:
        with pytest.raises(SystemExit):
            if kind == "async":
                anyio.run(main)
            with cluster:
                signal.raise_signal(signal.SIGTERM)
        assert not passed_on
        signal.raise_signal(signal.SIGTERM)
        assert passed_on
    finally:
        signal.signal(signal.SIGTERM, before)


@pytest.mark.parametrize(
    ("has_new_work", "drain_s", "expected_s"), [(True, 600, 600), (False, 600, 300), (False, 15, 585)]
)
def test_a_close_shortens_its_wait_only_for_work_that_has_outlasted_a_drain(
    has_new_work: bool, drain_s: float, expected_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits_s, now_s = [], 0.0
    with tauraft.Cluster(NAMESPACE, **WORKER) as cluster, monkeypatch.context() as patch:
        work = [cluster.begin_work()]
        drain = Drain([cluster._caller.work], drain_s, lambda: now_s)
        now_s = drain_s
        if has_new_work:
            work.append(cluster.begin_work())
        drain.end()
        patch.setattr(cluster._caller, "_polls", lambda timeout: waits_s.append(timeout) or ())
        cluster._caller.rest(None)
    assert waits_s == [expected_s]


def test_the_block_restores_the_first_handler_although_the_application_has_chained_its_own() -> None:
    code = """
import contextlib, signal, tauraft
with contextlib.suppress(SystemExit), tauraft.Cluster("/raft/chained", storage="memory", expect=1, signals=True):
    ours = signal.signal(signal.SIGTERM, lambda *arguments: ours(*arguments))
    signal.raise_signal(signal.SIGTERM)
print(signal.getsignal(signal.SIGTERM) is signal.SIG_DFL)
"""
    assert in_fresh_process(code) == "True\n"
