"""Tests how ``NodeHost`` opens, closes and reopens namespaces, for its own process and for other local processes."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import trio
import trio.testing

from tauraft.config import cluster_options
from tauraft.errors import DataDirectoryError
from tauraft.node import reach
from tauraft.node.host import NodeHost
from tauraft.node.namespace import Namespace
from tauraft.server.state_machine.registry import load_plugins
from tauraft.storage.log_store import StorageFailed, StorageFull

OPTIONS = cluster_options("/raft/host", {"storage": "memory"})


class Lives:
    """Replaces the main task of a namespace with a stub that is slow to stop, and counts how many run at once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.at_work = 0
        self.most_at_work = 0
        self.served: list[object] = []
        lives = self

        async def take_part(namespace: Namespace, transport: object) -> None:
            lives.at_work += 1
            lives.most_at_work = max(lives.most_at_work, lives.at_work)
            try:
                await trio.sleep_forever()
            finally:
                with trio.CancelScope(shield=True):
                    await trio.sleep(0.01)
                lives.at_work -= 1

        async def serve_local(namespace: Namespace, stream: object) -> None:
            lives.served.append(stream)

        monkeypatch.setattr(Namespace, "_take_part", take_part)
        monkeypatch.setattr(Namespace, "serve_local", serve_local)


@asynccontextmanager
async def a_node() -> AsyncIterator[Any]:
    clock = SimpleNamespace(monotonic_ns=lambda: int(trio.current_time() * 1e9))
    node: Any = NodeHost(OPTIONS.node(), load_plugins(()), clock, Random(1), SimpleNamespace())  # type: ignore[arg-type]
    async with trio.open_nursery() as nursery:
        nursery.start_soon(node.run)
        await node.is_settled.wait()
        await trio.testing.wait_all_tasks_blocked()
        yield node
        with trio.fail_after(5):
            await node.close()
        nursery.cancel_scope.cancel()


def test_a_namespace_can_be_left_before_its_task_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    lives = Lives(monkeypatch)

    async def story() -> None:
        async with a_node() as node:
            opened = node.enter(OPTIONS)
            with trio.fail_after(5):
                await node.leave(opened)
            assert not lives.at_work

    trio.run(story)


@pytest.mark.parametrize("error", [StorageFailed("/data/log: writing failed"), StorageFull("/data/log")])
async def test_a_storage_error_is_reported_as_a_disk_failure(monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    async def take_part(namespace: Namespace, transport: object) -> None:
        raise error

    monkeypatch.setattr(Namespace, "_take_part", take_part)
    async with a_node() as node:
        opened = node.enter(OPTIONS)
        await trio.testing.wait_all_tasks_blocked()
        assert isinstance(opened.fatal_error, DataDirectoryError)
        assert "the disk failed" in str(opened.fatal_error) and "/data/log" in str(opened.fatal_error)


def of_another_user() -> list[Exception]:
    refused = PermissionError(errno.EACCES, "Permission denied", "/data/log/1.segment")
    through = StorageFailed("/data/log: writing failed")
    through.__cause__ = refused
    return [refused, through]


@pytest.mark.parametrize("error", of_another_user())
def test_files_of_another_user_are_reported_as_an_ownership_error(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error: Exception
) -> None:
    async def take_part(namespace: Namespace, transport: object) -> None:
        raise error

    monkeypatch.setattr(Namespace, "_take_part", take_part)

    async def story() -> None:
        async with a_node() as node:
            opened = node.enter(OPTIONS)
            await trio.testing.wait_all_tasks_blocked()
            assert "/data/log/1.segment belongs to another user, so this node's user" in str(opened.fatal_error)
            assert "chown" in str(opened.fatal_error)

    trio.run(story)
    assert [record.exc_info for record in caplog.records] == [None], "a sentence, no traceback"


def test_a_reopened_namespace_waits_for_its_previous_instance_to_stop(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lives = Lives(monkeypatch)

    async def story() -> None:
        async with a_node() as node, trio.open_nursery() as nursery:
            opened = node.enter(OPTIONS)
            await trio.testing.wait_all_tasks_blocked()
            for turn in range(3):
                nursery.start_soon(node.leave, opened)
                await trio.sleep(0.005 * turn)
                opened = node.enter(OPTIONS)
            await trio.sleep(0.1)
            assert (lives.at_work, lives.most_at_work) == (1, 1)
            await node.leave(opened)
            assert not lives.at_work

    trio.run(story)


def test_a_failed_namespace_is_replaced_when_it_is_opened_again(monkeypatch: pytest.MonkeyPatch) -> None:
    lives = Lives(monkeypatch)

    async def story() -> None:
        async with a_node() as node:
            await node._open_for_another("a stream", OPTIONS.namespace, {})
            await trio.testing.wait_all_tasks_blocked()
            node.namespaces[OPTIONS.namespace].fail(ValueError("another key"))
            opened = node.enter(OPTIONS)
            await trio.sleep(0.1)
            assert (lives.at_work, lives.most_at_work) == (1, 1)
            await node.leave(opened)

    trio.run(story)


def test_a_closing_node_opens_no_namespace_for_other_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A disconnected standby reconnects at once. Serving it again would keep the closing process from exiting."""
    lives = Lives(monkeypatch)

    async def story() -> None:
        async with a_node() as node, trio.open_nursery() as nursery:
            opened = node.enter(OPTIONS)
            await trio.testing.wait_all_tasks_blocked()
            node.is_closing = True
            nursery.start_soon(node.leave, opened)
            await trio.testing.wait_all_tasks_blocked()
            await node._open_for_another("a stream", OPTIONS.namespace, {})
            assert lives.served == [] and not node.namespaces

    trio.run(story)


async def test_a_standby_without_the_nodes_listen_address_refuses_to_take_over(tmp_path: Path) -> None:
    """The standby starts first. The process that runs the node then records a listen address that the standby lacks."""

    def host(**options: Any) -> Any:
        clock = SimpleNamespace(monotonic_ns=lambda: int(trio.current_time() * 1e9))
        given = cluster_options("/raft/host", {"data_dir": tmp_path / "node", **options}).node()
        node: Any = NodeHost(given, load_plugins(()), clock, Random(1), SimpleNamespace())  # type: ignore[arg-type]
        node.prepare("/raft/host")
        return node

    holder, standby = host(listen=["0.0.0.0:4001"], insecure=True), host()
    holder.must_be_stopped()
    with pytest.RaisesGroup(pytest.RaisesExc(DataDirectoryError, match=r"listen=\['0.0.0.0:4001'\]")):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(standby.run)
            await standby.is_settled.wait()
            reach.remember(holder.data_dir, holder.options)
            holder.free_directory()
    standby.free_directory()
