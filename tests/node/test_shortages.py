"""Tests that a node's long-lived tasks survive a passing lack of descriptors or threads, and nothing else."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import socket
import threading
from types import SimpleNamespace
from unittest import mock

import pytest
import trio
import trio.testing

import tauraft
from tauraft.discovery.dns import DnsDiscoverer, NoAnswer
from tauraft.discovery.local_host import LocalHostDiscoverer
from tauraft.engine import resolver
from tauraft.engine.background import AsyncTasks
from tauraft.http import server
from tauraft.http.api import keyring
from tauraft.keys import Key, Rank
from tauraft.node import copies, failures, host
from tauraft.node.plugins import hook_calls
from tauraft.storage.data_dir import DataDirectory
from tauraft.storage.log_store import StorageFailed, StorageFull
from tauraft.storage.snapshot_store import SnapshotStore
from tauraft.transport import local_socket
from tauraft.transport.transport import StreamClosed
from tauraft.util.host_faults import LOG_EVERY_S, ShortageLog
from tests.polling import until, wait_until
from tests.project.fresh_process import in_fresh_process
from tests.shortages import without_descriptors, without_threads
from tests.transport.local_server import NAMESPACE, served

ADDRESS = "/ip4/127.0.0.1/tcp/4001"
LOG = logging.getLogger("tauraft.test")


def no_descriptor():
    return OSError(errno.EMFILE, os.strerror(errno.EMFILE))


def test_a_lasting_shortage_is_logged_at_intervals(caplog):
    now_s = 0
    shortages = ShortageLog(LOG, "work", lambda: now_s)
    while now_s < 2.5 * LOG_EVERY_S:
        now_s += 1
        with shortages.tolerated():
            raise no_descriptor()
    assert caplog.text.count("cannot work at the moment") == 3


@pytest.mark.parametrize("error", [OSError(errno.EIO, "I/O"), RuntimeError("a bug"), StorageFailed("a failed sync")])
def test_other_errors_are_not_tolerated_even_if_a_shortage_caused_them(error):
    with pytest.raises(type(error)), ShortageLog(LOG, "work").tolerated():
        raise error from no_descriptor()


def open_cluster(folder, **options):
    return tauraft.Cluster("/raft/short", data_dir=folder / "data", discovery=[], expect=1, insecure=True, **options)


def test_a_holder_and_its_standby_keep_their_locks_without_descriptors(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(host, "LOOK_AT_CHANGES_S", 0.02)
    with open_cluster(tmp_path) as holder, open_cluster(tmp_path) as standby:
        with holder.lock("a") as first, standby.lock("b") as second:
            with without_descriptors():
                wait_until(lambda: "must take over" in caplog.text and "which plugins the node needs" in caplog.text)
            first.verify()
            second.verify()
        holder.close()
        standby.kv.put("after", "the takeover")


def test_a_start_still_fails_without_descriptors(tmp_path, monkeypatch):
    def try_lock(directory, real=DataDirectory.try_lock):
        with without_descriptors():
            return real(directory)

    monkeypatch.setattr(DataDirectory, "try_lock", try_lock)
    with pytest.raises(tauraft.DataDirectoryError, match="ulimit -n"), open_cluster(tmp_path):
        pass


def test_a_node_that_a_shortage_has_stopped_gives_no_advice_about_space():
    text = str(failures.shown_error(no_descriptor()))
    assert "ulimit -n" in text and "space" not in text


def test_plugins_get_metrics_again_after_a_shortage(monkeypatch):
    received = []

    class Plugin:
        @tauraft.hookimpl
        def tauraft_metrics(self):
            return received.append

    errors = [no_descriptor()]

    def samples(node, real=hook_calls.samples):
        if errors:
            raise errors.pop()
        return real(node)

    monkeypatch.setattr(hook_calls, "METRICS_INTERVAL_S", 0.01)
    monkeypatch.setattr(hook_calls, "samples", samples)
    with tauraft.Cluster("/raft/short", storage="memory", plugins=[Plugin()]):
        wait_until(lambda: received)


def test_the_previous_interfaces_stay_during_a_shortage(monkeypatch):
    answers = [no_descriptor(), ["10.0.0.1"], no_descriptor(), ["10.0.0.2"]]
    monkeypatch.setattr(resolver, "interface_ips", mock.Mock(side_effect=answers))
    found = resolver.Interfaces()
    with pytest.raises(OSError, match="open files"):
        found.ips()
    assert [found.ips() for _ in range(3)] == [["10.0.0.1"], ["10.0.0.1"], ["10.0.0.2"]]


def test_new_addresses_are_recorded_after_a_shortage(tmp_path):
    check = copies.CopyCheck(str(tmp_path), mock.Mock(), None, print)
    with without_descriptors():
        check.remember([ADDRESS])
    check.remember([ADDRESS])
    assert ADDRESS in copies._read(str(tmp_path))


def test_a_failed_listing_does_not_count_as_no_snapshots(tmp_path):
    with pytest.raises(StorageFull), without_descriptors():
        SnapshotStore(str(tmp_path)).list()


@pytest.fixture
def neighbours(tmp_path):
    found = [LocalHostDiscoverer(tmp_path / "peers") for _ in range(2)]
    yield found
    for one in found:
        one.free_lock()


async def test_a_failed_scan_does_not_count_as_no_local_peers(neighbours):
    first, second = neighbours
    await first.announce("first", [ADDRESS])
    with pytest.raises(OSError, match="open files"), without_descriptors():
        second.look()
    await second.announce("second", [ADDRESS])
    for shortage in (without_descriptors(), mock.patch.object(os, "open", side_effect=no_descriptor())):
        with shortage:
            found = second.look()
        assert [one.peer_id for one in found] == ["first"]


async def collect(discoverer, found):
    async for one in discoverer.find():
        found.append(one)


@pytest.mark.virtual_clock
async def test_a_local_peer_is_found_after_a_long_shortage(neighbours, nursery):
    (first, second), found = neighbours, []
    await first.announce("first", [ADDRESS])
    nursery.start_soon(collect, first, found)
    await trio.sleep(100)
    await second.announce("second", [ADDRESS])
    with without_descriptors():
        await trio.sleep(100)
    await until(lambda: [one.peer_id for one in found] == ["second"])


@pytest.mark.parametrize("error", [no_descriptor(), NoAnswer("the query failed")])
async def test_a_failed_dns_lookup_keeps_the_known_peers(error, monkeypatch):
    monkeypatch.setattr("tauraft.discovery.dns._FIRST_PAUSE_S", 0)
    answers = [[("a.test", 4001)], error, [("b.test", 4001)]]
    discoverer = DnsDiscoverer("app.test", services=mock.Mock(side_effect=answers))
    await discoverer.announce("own", [ADDRESS])
    search = discoverer.find()
    found = [await anext(search), await anext(search)]
    await search.aclose()
    assert [one.addresses[0].split("/")[2] for one in found] == ["a.test", "b.test"]


async def test_a_local_stream_that_ends_with_a_full_buffer_fails_only_its_reader(tmp_path):
    async with served(tmp_path, lambda *_: trio.sleep_forever()) as (path, _), trio.open_nursery() as tasks:
        stream = await local_socket.connect_local(path, NAMESPACE, tasks)
        stream.send(bytes(8 << 20))
        await trio.testing.wait_all_tasks_blocked()
        stream.end("the node has exited")
    with pytest.raises(StreamClosed, match="the node has exited"):
        await stream.receive()


async def test_a_removed_socket_is_recreated_after_a_shortage(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(local_socket, "LOOK_EVERY_S", 0.01)
    async with served(tmp_path) as (path, _):
        with mock.patch.object(local_socket, "_listen", side_effect=no_descriptor()):
            os.unlink(path)
            await until(lambda: "cannot recreate the socket" in caplog.text)
        await until(lambda: os.path.exists(path))


@pytest.mark.backend("asyncio")
async def test_the_http_server_follows_its_keys_again_after_a_lack_of_threads(monkeypatch):
    monkeypatch.setattr(keyring, "POLL_S", 0.01)
    ring = keyring.Keyring(lambda: [Key(Rank.MEMBER, bytes(32))], lambda: 0.0)
    with without_threads(), pytest.raises(tauraft.Unavailable):
        await asyncio.wait_for(ring.verify("token"), 10)
    await until(lambda: ring._verifier)
    with pytest.raises(tauraft.Refused):
        await ring.verify("token")


@pytest.mark.virtual_clock
async def test_the_console_samples_its_metrics_again_after_a_shortage(nursery):
    ask = mock.AsyncMock(side_effect=[RuntimeError("can't start new thread"), no_descriptor(), "samples"])
    ask.cluster, numbers = SimpleNamespace(session=SimpleNamespace(id=0)), mock.Mock()
    nursery.start_soon(server._accompany, ask, "127.0.0.1:1", numbers)
    await until(lambda: numbers.take.called)
    numbers.take.assert_called_once_with("samples", mock.ANY)


@pytest.mark.backend("asyncio")
async def test_the_http_listener_logs_a_shortage_once_and_then_accepts(caplog):
    listener, accepted = server._bound("127.0.0.1:0"), []

    def take(reader, writer):
        accepted.append(writer)
        writer.close()

    async with await asyncio.start_server(take, sock=listener):
        with socket.create_connection(listener.getsockname()), without_descriptors():
            await until(lambda: caplog.records)
        await until(lambda: accepted)
    assert [record.name for record in caplog.records] == ["tauraft.http.server"]


def test_a_background_task_can_pause_without_descriptors():
    program = """
import asyncio, resource
from tauraft.engine.background import AsyncTasks
async def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
    await AsyncTasks().pause(0)
    print("paused")
asyncio.run(main())
"""
    assert in_fresh_process(program) == "paused\n"


def test_a_background_task_pauses_even_if_a_test_has_replaced_asyncio_sleep(monkeypatch):
    async def pause():
        async with asyncio.timeout(0.01):
            await AsyncTasks().pause(60)

    monkeypatch.setattr(asyncio, "sleep", mock.AsyncMock())
    with pytest.raises(TimeoutError):
        asyncio.run(pause())


@pytest.mark.parametrize("has_callback", [False, True])
def test_a_job_whose_declaration_lacked_a_thread_can_be_declared_again(has_callback):
    done = threading.Event()

    def job(tick):
        if has_callback:
            raise ValueError("the job has failed")
        done.set()

    with tauraft.Cluster("/raft/short", storage="memory") as cluster:
        declare = cluster.cron("@yearly", name="job", on_failure=(lambda run: done.set()) if has_callback else None)
        with without_threads(), pytest.raises(RuntimeError, match="new thread"):
            declare(job)
        declare(job)
        cluster.schedules.trigger("job")
        assert done.wait(30)
