"""Tests the backend for Django's tasks, and its workers.

To run Django's own tests of task backends, use ``python -m tools.suites django``.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import tauraft
from tauraft.testing import MemoryCluster
from tests.polling import wait_until

pytest.importorskip("django", reason="needs the package django")
import django

if django.VERSION < (6, 0):
    pytest.importorskip("django_tasks", reason="needs Django 6, or the package django-tasks")

from django.conf import settings

if not settings.configured:
    settings.configure()

from asgiref.sync import sync_to_async
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import ConnectionHandler, connections, transaction
from django.test import override_settings
from django.utils import timezone
from django.utils.module_loading import import_string

from tauraft_integrations.django.management.commands import tauraft_worker
from tauraft_integrations.django.tasks import (
    ClaimedTaskContext,
    InvalidTask,
    TaskResultDoesNotExist,
    TauraftBackend,
    task_backends,
)
from tests.docs.pages import DOCS, snippets

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task

BACKEND = "tauraft_integrations.django.tasks.TauraftBackend"
DUMMY = f"{'django.tasks' if django.VERSION >= (6, 0) else 'django_tasks'}.backends.dummy.DummyBackend"

done: list[Any] = []


@task
def note(*args: Any, **kwargs: Any) -> list[Any]:
    done.append((*args, *kwargs.items()))
    return [args, kwargs]


@task
def fail() -> None:
    raise ValueError("no such address")


@task
def return_much() -> str:
    return "x" * (1 << 20)


@task(takes_context=True)
def do(context: ClaimedTaskContext, what: str) -> Any:
    """Call the function that the test has registered in ``during`` under the name ``what``."""
    return during[what](context)


during: dict[str, Callable[[ClaimedTaskContext], Any]] = {}


@task(takes_context=True)
def wait_for_go(context: ClaimedTaskContext, folder: str) -> str:
    (Path(folder) / f"attempt{context.attempt}").touch()
    wait_until((Path(folder) / "go").exists, timeout_s=90)
    return "went"


def no_task() -> None:
    pass


no_task_either = task(no_task)


@pytest.fixture(autouse=True)
def apps() -> None:
    django.setup()


@pytest.fixture
def backend(tauraft_cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> Iterator[TauraftBackend]:
    monkeypatch.setattr("tauraft_integrations.django.tasks.cluster_at", lambda address: tauraft_cluster)
    done.clear()
    tasks = {
        "default": {
            "BACKEND": BACKEND,
            "QUEUES": ["default", "mail"],
            "OPTIONS": {"max_attempts": 2, "keep_results": timedelta(minutes=1)},
        },
        "dummy": {"BACKEND": DUMMY},
    }
    with override_settings(TAURAFT="tauraft:///shop", TASKS=tasks):
        yield task_backends["default"]


def work(*queues: str) -> None:
    call_command(tauraft_worker.Command(), *queues, until_empty=True)


def test_a_worker_waits_at_the_quota_and_then_runs_its_task_once(
    backend: TauraftBackend, tauraft_cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = note.enqueue(1)
    tauraft_cluster.set_quota(1)
    operator = SimpleNamespace(sleep=lambda seconds: tauraft_cluster.set_quota(None))
    monkeypatch.setattr("tauraft_integrations.django.tasks.time", operator)
    work()
    result.refresh()
    assert (result.status, result.attempts, tauraft_cluster.quota().quota_bytes) == ("SUCCESSFUL", 1, None)


def test_a_worker_runs_an_enqueued_task_and_stores_its_result(backend: TauraftBackend) -> None:
    result = note.enqueue(1, {2: "two"}, three=3)
    assert (result.status, result.args, result.attempts) == ("READY", [1, {"2": "two"}], 0)
    assert note.get_result(result.id) == result
    work()
    assert done == [(1, {"2": "two"}, ("three", 3))]
    result.refresh()
    assert (result.status, result.attempts) == ("SUCCESSFUL", 1)
    assert result.return_value == [[1, {"2": "two"}], {"three": 3}]
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at


def test_a_traceback_that_is_cut_says_so(backend: TauraftBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft_integrations.django.tasks.LONGEST_TRACEBACK", len("address\n"))
    failed = fail.enqueue()
    work()
    failed.refresh()
    assert failed.errors[0].traceback == "[...]address\n"


def test_a_task_that_raises_fails_and_is_not_retried(backend: TauraftBackend) -> None:
    failed, too_much = fail.enqueue(), return_much.enqueue()
    work()
    work()
    failed.refresh()
    assert (failed.status, failed.attempts) == ("FAILED", 1)
    assert failed.errors[0].exception_class is ValueError and "no such address" in failed.errors[0].traceback
    too_much.refresh()
    assert too_much.status == "FAILED" and too_much.errors[0].exception_class is tauraft.TooLarge


def test_tasks_run_by_priority_and_only_from_the_workers_queues(backend: TauraftBackend) -> None:
    note.enqueue("first")
    note.using(priority=-5).enqueue("later")
    note.using(priority=5).enqueue("important")
    note.using(queue_name="mail").enqueue("mail")
    work()
    assert done == [("important",), ("first",), ("later",)]
    work("default", "mail")
    assert done[3:] == [("mail",)]


def test_run_after_is_a_date_on_the_wall_clock_of_the_cluster(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tauraft_integrations.django.tasks._has_simulated_clock", lambda cluster: False)
    cluster = request.getfixturevalue("backend").cluster
    note.using(run_after=datetime(2023, 11, 14, 22, 31, tzinfo=UTC)).enqueue()  # the cluster's clock shows 22:30
    work()
    assert done == []
    cluster.advance(61)
    work()
    assert done == [()]


def test_run_after_delays_a_task(backend: TauraftBackend, tauraft_cluster: MemoryCluster) -> None:
    result = note.using(run_after=timezone.now() + timedelta(seconds=60)).enqueue()
    tauraft_cluster.advance(50)
    work()
    assert done == []
    tauraft_cluster.advance(11)
    work()
    assert done == [()] and note.get_result(result.id).task.run_after == result.task.run_after


def test_results_of_finished_tasks_expire(backend: TauraftBackend, tauraft_cluster: MemoryCluster) -> None:
    kept, waiting = note.enqueue(), note.using(queue_name="mail").enqueue()
    work()
    tauraft_cluster.advance(61)
    assert backend.get_result(waiting.id) == waiting
    for unknown in (kept.id, "", "x" * 1000, "\ud800"):
        with pytest.raises(TaskResultDoesNotExist):
            backend.get_result(unknown)


def stored_ids(backend: TauraftBackend) -> set[str]:
    return {key.rpartition("/")[2] for key in backend.cluster.kv.keys("django/tasks/")}


@pytest.mark.parametrize(
    ("how", "count"), [("purge", 3), ("cancel", 3), ("delete", 3), pytest.param("purge", 300, marks=pytest.mark.slow)]
)
def test_a_worker_deletes_the_records_of_removed_items_and_no_others(
    how: str, count: int, backend: TauraftBackend, tauraft_cluster: MemoryCluster
) -> None:
    kept = [note.enqueue(), fail.enqueue()]
    work()
    mail = note.using(queue_name="mail")
    kept += [mail.enqueue() for _ in range(count)]
    kept.append(mail.using(run_after=timezone.now() + timedelta(days=1)).enqueue())
    backend.claim("mail", timeout=0).bury("by an operator")
    removed = [note.enqueue() for _ in range(count)]
    queue = tauraft_cluster.queue("django/tasks/default/default")
    if how == "cancel":
        assert all(queue.cancel(result.id) for result in removed)
    else:
        getattr(queue, how)()
    with pytest.raises(TaskResultDoesNotExist):
        removed[0].refresh()
    with backend.claim("mail", timeout=0):
        work()
        assert stored_ids(backend) == {result.id for result in kept}
        for result in kept:
            backend._delete_if_orphan(result.id)  # as after a stale listing
            result.refresh()


def test_a_sweep_frees_a_full_quota(backend: TauraftBackend, tauraft_cluster: MemoryCluster) -> None:
    note.enqueue()
    tauraft_cluster.queue("django/tasks/default/default").purge()
    tauraft_cluster.set_quota(1)
    tauraft_worker.Worker(backend)._sweep(in_background=True)
    assert not stored_ids(backend)


def test_a_sweep_keeps_keys_that_are_not_its_records(backend: TauraftBackend) -> None:
    kv = backend.cluster.kv
    entry = kv.get(f"django/tasks/default/{note.enqueue().id}")
    assert entry is not None
    kv.put("django/tasks/default/eu/other", entry.value)
    kv.put("django/tasks/default/text", b"no record")
    work()
    assert {"other", "text"} <= stored_ids(backend)


@pytest.mark.parametrize("call", ["get_result", "_delete_if_orphan"])
def test_a_task_that_finishes_before_its_item_is_read_keeps_its_result(
    call: str, backend: TauraftBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    result, get = note.enqueue(), tauraft.Queue.get

    def finish_and_get(queue: tauraft.Queue, id: str) -> Any:
        backend.run(backend.claim("default", timeout=0), "other")
        return get(queue, id)

    monkeypatch.setattr(tauraft.Queue, "get", finish_and_get)
    getattr(backend, call)(result.id)
    assert backend.get_result(result.id).status == "SUCCESSFUL"


def test_a_refused_read_of_an_item_deletes_nothing_and_fails_nobody(
    backend: TauraftBackend, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(queue: tauraft.Queue, id: str) -> None:
        raise tauraft.Refused("not allowed")

    result = note.enqueue()
    backend.cluster.queue("django/tasks/default/default").purge()
    monkeypatch.setattr(tauraft.Queue, "get", refuse)
    work()
    assert "could not delete the records of purged tasks" in caplog.text
    assert backend.get_result(result.id).status == "READY"


def test_a_task_whose_worker_died_runs_again_until_it_has_had_its_attempts(backend: TauraftBackend) -> None:
    def die(context: ClaimedTaskContext) -> None:
        assert backend.get_result(context.task_result.id).status == "RUNNING"
        raise KeyboardInterrupt  # this exception also stops the worker

    during["die"] = die
    result = do.enqueue("die")
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            work()
    work()
    result.refresh()
    assert (result.status, result.attempts) == ("FAILED", 2)
    assert result.errors[0].exception_class_path == "tauraft_integrations.django.tasks.WorkerDied"


@pytest.fixture
def sigterm() -> Iterator[Callable[[], None]]:
    """Return a function that calls the handler of SIGTERM, so that a missing handler cannot end the tests."""

    def deliver() -> None:
        handler: Any = signal.getsignal(signal.SIGTERM)
        handler(signal.SIGTERM, None)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)

    before = {number: signal.signal(number, signal.SIG_DFL) for number in (signal.SIGINT, signal.SIGTERM)}
    yield deliver
    for number, handler in before.items():
        signal.signal(number, handler)


def test_a_task_that_fails_during_a_stop_runs_again_while_it_has_attempts(
    backend: TauraftBackend, sigterm: Callable[[], None]
) -> None:
    during["stop"] = lambda context: (sigterm(), 1 / 0)
    result = do.enqueue("stop")
    for expected in ("RUNNING", 1), ("FAILED", 2):
        with pytest.raises(SystemExit, match="143"):
            work()
        result.refresh()
        assert (result.status, result.attempts) == expected
    assert result.errors[0].exception_class is ZeroDivisionError


def test_a_stopping_worker_finishes_its_task_and_starts_no_other(
    backend: TauraftBackend, sigterm: Callable[[], None]
) -> None:
    during["stop"] = lambda context: sigterm()
    running = do.enqueue("stop")
    note.using(queue_name="mail").enqueue()
    with pytest.raises(SystemExit):
        work("default", "mail")
    assert (backend.get_result(running.id).status, done) == ("SUCCESSFUL", [])
    with backend.claim("mail", timeout=0) as claim:
        assert claim.attempts == 1


@pytest.mark.usefixtures("sigterm")
def test_until_empty_leaves_the_signal_handlers_of_its_caller(backend: TauraftBackend) -> None:
    signal.signal(signal.SIGINT, print)
    during["look"] = lambda context: done.append(signal.getsignal(signal.SIGINT))
    do.enqueue("look")
    work()
    assert (done, signal.getsignal(signal.SIGTERM)) == ([print], signal.SIG_DFL)


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Any]:
    """Replace the default connection with one to a file, because Django never closes a database in memory."""
    name = str(tmp_path / "db.sqlite3")
    connection = ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": name}})["default"]
    before, connections["default"] = connections["default"], connection
    connection.cursor().execute("CREATE TABLE orders (id)")
    during["order"] = lambda context: connection.cursor().execute("INSERT INTO orders VALUES (1)").rowcount
    yield connection
    connection.close()
    connections["default"] = before


def count_orders(database: Any) -> int:
    return database.cursor().execute("SELECT count(*) FROM orders").fetchone()[0]


@pytest.mark.parametrize("is_atomic", [True, False])
def test_until_empty_runs_tasks_in_the_transaction_of_its_caller(
    backend: TauraftBackend, database: Any, is_atomic: bool
) -> None:
    if not is_atomic:
        transaction.set_autocommit(False)
    with transaction.atomic() if is_atomic else nullcontext():
        for _ in range(2):
            do.enqueue("order")
        work()
        assert count_orders(database) == 2
        transaction.set_rollback(True) if is_atomic else transaction.rollback()
    assert count_orders(database) == 0


@pytest.mark.parametrize("until_empty", [True, False])
def test_a_worker_closes_an_obsolete_connection_before_a_task_and_an_abandoned_transaction_after_it(
    backend: TauraftBackend, database: Any, until_empty: bool
) -> None:
    def abandon(context: ClaimedTaskContext) -> None:
        done.append(database.connection)
        transaction.set_autocommit(False)
        during["order"](context)

    during["abandon"] = abandon
    do.enqueue("abandon")
    work() if until_empty else tauraft_worker.Worker(backend).work("default", 0, nullcontext())
    assert (done, database.connection, count_orders(database)) == ([None], None, 0)


def test_the_queries_of_a_decorated_async_task_run_in_the_workers_thread(backend: TauraftBackend) -> None:
    during["query"] = lambda context: sync_to_async(threading.get_ident)()
    result = do.enqueue("query")
    work()
    assert backend.get_result(result.id).return_value == threading.get_ident()


FORKING_WORKER = """
import ctypes, os, signal, types
from django.conf import settings
settings.configure()
from tauraft_integrations.django.management.commands.tauraft_worker import Worker

def fork(in_child):
    if (child := os.fork()) == 0:
        os._exit(in_child() or 0)
    ctypes.PyDLL(None).waitpid(child, ctypes.byref(status := ctypes.c_int()), 0)  # this call keeps the GIL
    print(os.waitstatus_to_exitcode(status.value))

def stop_service():
    os.kill(os.getppid(), signal.SIGTERM)
    while not worker._signals.has_stop():
        os.sched_yield()
    signal.raise_signal(signal.SIGTERM)

def serve(claim, worker_id):
    fork(lambda: signal.raise_signal(signal.SIGTERM))
    fork(stop_service)
    while not worker._is_stopping:  # until the main thread has handled the signal, the worker would take another task
        os.sched_yield()

worker = Worker(types.SimpleNamespace())
worker.work = lambda *_, **__: fork(lambda: signal.getsignal(signal.SIGTERM) != signal.SIG_DFL)
worker._sweep = lambda in_background: None
worker.run_until_empty(["default"])
worker = Worker(types.SimpleNamespace(claim=lambda *_: None, run=serve))
worker.run(["default"])
"""


@pytest.mark.slow
def test_sigterm_ends_a_forked_child_unless_the_whole_service_stops() -> None:
    printed = subprocess.check_output([sys.executable, "-c", FORKING_WORKER], timeout=60)
    until_empty, terminated, in_service_stop = map(int, printed.split())
    assert (until_empty, terminated, in_service_stop) == (0, -signal.SIGTERM, 0)


def test_a_task_redelivered_after_its_result_was_written_does_not_run_again(
    backend: TauraftBackend, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = note.enqueue()
    with monkeypatch.context() as dying:
        dying.setattr(tauraft.Claim, "ack", lambda claim: claim.nack())
        backend.run(backend.claim("default", timeout=0), "first")
    backend.run(backend.claim("default", timeout=0), "second")
    with pytest.raises(tauraft.QueueEmpty):
        backend.claim("default", timeout=0)
    result.refresh()
    assert (len(done), result.worker_ids) == (1, ["first"])


def test_a_worker_with_a_stale_claim_cannot_write_its_result(backend: TauraftBackend) -> None:
    tokens = []

    def overtaken(context: ClaimedTaskContext) -> str:
        tokens.append(context.claim.token)
        if context.attempt == 1:
            context.claim.nack()
            backend.run(backend.claim("default", timeout=0), "second")
        return f"of attempt {context.attempt}"

    during["overtaken"] = overtaken
    result = do.enqueue("overtaken")
    with pytest.raises(tauraft.NotHolder):
        backend.run(backend.claim("default", timeout=0), "first")
    result.refresh()
    assert (result.return_value, result.worker_ids) == ("of attempt 2", ["first", "second"])
    assert tokens == sorted(tokens)


def test_writing_a_result_is_retried_after_no_leader(backend: TauraftBackend, monkeypatch: pytest.MonkeyPatch) -> None:
    result, put, failures = note.enqueue(), tauraft.KV.put, iter([None, tauraft.NoLeader("nobody leads")])

    def put_later(*args: Any, **kwargs: Any) -> Any:
        if error := next(failures, None):
            raise error
        return put(*args, **kwargs)

    monkeypatch.setattr(tauraft.KV, "put", put_later)
    work()
    result.refresh()
    assert result.status == "SUCCESSFUL" and len(done) == 1


def test_enqueue_refuses_an_undecorated_function_or_oversized_arguments(
    backend: TauraftBackend, tauraft_cluster: MemoryCluster
) -> None:
    with pytest.raises(InvalidTask, match="must be a function decorated with @task, got function"):
        no_task_either.enqueue()
    with pytest.raises(
        tauraft.TooLarge, match=r"test_django_tasks\.note with these arguments takes .* it was not enqueued"
    ):
        note.enqueue("x" * 800_000)
    assert tauraft_cluster.queue("django/tasks/default/default").len() == 0


def test_a_task_that_cannot_be_imported_is_delayed_and_eventually_fails(
    backend: TauraftBackend, tauraft_cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    result = note.enqueue()
    with monkeypatch.context() as older:
        older.delattr(sys.modules[__name__], "note")
        work()
        assert tauraft_cluster.queue("django/tasks/default/default").stats().delayed == 1
        older.setattr("tauraft_integrations.django.tasks.UNKNOWN_CLAIMS", 2)
        tauraft_cluster.advance(11)
        work()
        with pytest.raises(InvalidTask, match=r"the task .*\.note cannot be imported"):
            backend.get_result(result.id)
    result.refresh()
    assert result.status == "FAILED" and "cannot be imported" in result.errors[0].traceback


@pytest.mark.parametrize("error", [KeyError("BILLING_KEY"), SystemExit("BILLING_KEY is not set")])
def test_a_worker_goes_on_if_the_module_of_a_task_raises(
    backend: TauraftBackend, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: BaseException
) -> None:
    def fail_once(path: str) -> Any:
        monkeypatch.setattr("tauraft_integrations.django.tasks.import_string", import_string)
        raise error

    broken, following = note.enqueue(), note.enqueue()
    monkeypatch.setattr("tauraft_integrations.django.tasks.import_string", fail_once)
    work()
    assert [backend.get_result(result.id).status for result in (broken, following)] == ["READY", "SUCCESSFUL"]
    assert f"cannot be imported: {type(error).__name__}: {error}" in caplog.text


@pytest.mark.parametrize(("own_limit", "status", "dead"), [(None, "FAILED", 0), (20, "READY", 1)])
def test_only_a_limit_that_the_user_has_set_dead_letters_an_unknown_task(
    backend: TauraftBackend, monkeypatch: pytest.MonkeyPatch, own_limit: int | None, status: str, dead: int
) -> None:
    queue = backend.cluster.queue("django/tasks/default/default", max_attempts=own_limit)
    with pytest.raises(tauraft.QueueEmpty):
        queue.claim()  # the first use sets the limit
    result = note.enqueue()
    with monkeypatch.context() as older:
        older.delattr(sys.modules[__name__], "note")
        older.setattr("tauraft_integrations.django.tasks.UNKNOWN_DELAY_S", 0)
        work()
    result.refresh()
    assert (result.status, queue.stats().dead) == (status, dead)


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"keep": 5}, "no option 'keep'; valid options are keep_results, max_attempts"),
        ({"keep_results": "1 day"}, "keep_results must be a positive number of seconds"),
        ({"max_attempts": 0}, "max_attempts must be an int of at least 1"),
    ],
)
def test_invalid_options_raise_improperly_configured(options: dict[str, Any], told: str) -> None:
    with override_settings(TAURAFT="tauraft:///shop"), pytest.raises(ImproperlyConfigured, match=told):
        TauraftBackend("default", {"OPTIONS": options})


def test_missing_settings_and_invalid_worker_arguments_are_reported(backend: TauraftBackend) -> None:
    (error,) = backend.check()
    assert "INSTALLED_APPS" in error.hint
    with override_settings(TAURAFT=None), pytest.raises(ImproperlyConfigured, match="needs the setting TAURAFT"):
        TauraftBackend("default", {})
    for arguments, told in (
        (["--backend", "dummy"], "is DummyBackend, but this worker only runs TauraftBackend"),
        (["--backend", "other"], "'other' doesn't exist"),
        (["reports"], "has no queue 'reports'; QUEUES are default, mail"),
    ):
        with pytest.raises(CommandError, match=told):
            call_command(tauraft_worker.Command(), *arguments)


@pytest.mark.slow
def test_the_task_of_a_killed_worker_is_rerun_and_sigterm_lets_it_finish(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (page,) = [text for text in snippets(DOCS / "integrations" / "django.md", "python") if "TASKS" in text.text]
    own_node = page.text.replace("tauraft:///shop", "tauraft:///shop?preset=local&data_dir=node")
    (tmp_path / "shop_settings.py").write_text(f'{own_node}SECRET_KEY = "test"', encoding="utf-8")
    environment = {**os.environ, "DJANGO_SETTINGS_MODULE": "shop_settings", "TAURAFT_STATE_DIR": str(tmp_path)}
    environment["PYTHONPATH"] = os.pathsep.join([str(tmp_path), *sys.path])
    command = [sys.executable, "-m", "django", "tauraft_worker"]
    with tauraft.Cluster("/raft/shop", preset="local", data_dir=str(tmp_path / "node")) as cluster:
        monkeypatch.setattr("tauraft_integrations.django.tasks.cluster_at", lambda address: cluster)
        with override_settings(TAURAFT="tauraft:///shop", TASKS={"default": {"BACKEND": BACKEND}}):
            running = wait_for_go.enqueue(str(tmp_path))
            workers = [subprocess.Popen(command, cwd=tmp_path, env=environment) for _ in range(2)]
            try:
                wait_until((tmp_path / "attempt1").exists, timeout_s=90)
                running.refresh()
                first, other = sorted(workers, key=lambda worker: f":{worker.pid}" not in running.worker_ids[0])
                first.kill()
                wait_until((tmp_path / "attempt2").exists, timeout_s=90)
                next_one = note.enqueue()
                other.send_signal(signal.SIGTERM)
                with pytest.raises(subprocess.TimeoutExpired):
                    other.wait(timeout=0.5)
                (tmp_path / "go").touch()
                assert other.wait(timeout=30) == 0
            finally:
                for worker in workers:
                    worker.kill()
                    worker.wait()
            running.refresh()
            next_one.refresh()
            assert (running.return_value, running.attempts, next_one.status) == ("went", 2, "READY")
