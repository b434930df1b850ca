"""Tests which connections of Django's async ORM are closed before an async job or callback."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

pytest.importorskip("django", reason="needs the package django")

from asgiref.sync import SyncToAsync, sync_to_async
from django import db
from django.conf import settings

from tauraft.engine.background import AsyncCalls

pytestmark = pytest.mark.dependency_internals

if not settings.configured:
    settings.configure()


@pytest.fixture(autouse=True)
def executor(monkeypatch: pytest.MonkeyPatch) -> Iterator[ThreadPoolExecutor]:
    with ThreadPoolExecutor(1) as executor:
        monkeypatch.setattr(SyncToAsync, "single_thread_executor", executor)
        yield executor


@pytest.mark.parametrize("state", ["broken", "working", "in a failed transaction"])
def test_only_a_broken_connection_is_closed(
    executor: ThreadPoolExecutor, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, state: str
) -> None:
    connections = db.ConnectionHandler({"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "db"}})
    monkeypatch.setattr(db, "connections", connections)

    def connect() -> None:
        connections["default"].set_autocommit(state != "in a failed transaction")
        monkeypatch.setattr(connections["default"], "is_usable", lambda: state == "working")

    def query() -> None:
        was_closed = connections["default"].connection is None
        connections.close_all()
        assert was_closed == (state == "broken")

    executor.submit(connect).result()
    asyncio.run(AsyncCalls.in_background(sync_to_async(query)))


def test_a_job_without_queries_does_not_start_the_orms_thread(executor: ThreadPoolExecutor) -> None:
    asyncio.run(AsyncCalls.in_background(asyncio.sleep, 0))
    assert not executor._threads


def test_a_job_runs_although_asgiref_has_no_shared_executor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(SyncToAsync, "single_thread_executor")
    asyncio.run(AsyncCalls.in_background(asyncio.sleep, 0))
