"""Tests the Unix socket between local processes: access control, delivery, cancellation and long paths."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path

import anyio
import msgpack
import pytest
import trio

from tauraft.errors import DataDirectoryError
from tauraft.limits import MAX_QUEUED_BYTES, MAX_UNAUTHENTICATED
from tauraft.node.failures import only
from tauraft.testing.transport_suite import receive_count
from tauraft.transport import local_socket
from tauraft.transport.frames import Kind, packed
from tauraft.transport.local_socket import LocalSocketServer, LocalStream, Wants, connect_local
from tauraft.transport.socket_file import short_path
from tauraft.transport.transport import PeerUnreachable, StreamClosed, StreamOverloaded
from tests.transport.local_server import NAMESPACE, served


def connect_raw(path: str) -> socket.socket:
    sock = socket.socket(socket.AF_UNIX)
    with short_path(path) as address:
        sock.connect(address)
    sock.setblocking(False)
    return sock


async def test_frames_of_all_sizes_are_echoed_in_order(tmp_path: Path) -> None:
    async with served(tmp_path) as (path, tasks):
        stream = await connect_local(path, NAMESPACE, tasks)
        assert stream.is_local
        assert stream.peer_id == "own-peer-id"
        assert stream.peer_pid == os.getpid()
        frames = [bytes([number % 256]) * number for number in range(500)] + [bytes(8 << 20), b""]
        for frame in frames:
            stream.send(frame)
        assert await receive_count(stream, len(frames)) == frames
        await stream.aclose()


@pytest.mark.parametrize(("client", "server", "agreed"), [((2, 1), (1,), 1), ((1,), (2, 1), 1), ((2, 1), (2, 1), 2)])
async def test_two_processes_agree_on_the_newest_protocol_that_both_speak(
    client: tuple[int, ...], server: tuple[int, ...], agreed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_socket, "PROTOCOLS", server)

    async def tell(stream: LocalStream, namespace: str) -> None:
        stream.send(b"%d" % stream.protocol)

    async with served(tmp_path, tell) as (path, tasks):
        stream = await connect_local(path, NAMESPACE, tasks, protocols=client)
        assert await receive_count(stream, 1) == [b"%d" % stream.protocol] == [b"%d" % agreed]


async def test_cancelled_receives_lose_nothing(tmp_path: Path) -> None:
    async with served(tmp_path) as (path, tasks):
        stream = await connect_local(path, NAMESPACE, tasks)
        received: list[bytes] = []
        for number in range(300):
            stream.send(b"%d" % number)
            with anyio.move_on_after(0.0002):
                received += await stream.receive()
        received += await receive_count(stream, 300 - len(received))
        assert received == [b"%d" % number for number in range(300)]


async def test_frames_sent_before_a_close_are_delivered(tmp_path: Path) -> None:
    async def leave(stream: LocalStream, namespace: str) -> None:
        for number in range(1000):
            stream.send(b"%d" % number + bytes(1000))

    async with served(tmp_path, leave) as (path, tasks):
        stream = await connect_local(path, NAMESPACE, tasks)
        assert len(await receive_count(stream, 1000)) == 1000
        with pytest.raises(StreamClosed):
            await stream.receive()


async def test_a_client_connects_to_a_socket_path_over_the_kernel_length_limit(tmp_path: Path) -> None:
    directory = tmp_path / ("d" * 100) / ("e" * 100)
    directory.mkdir(parents=True)
    async with served(directory) as (path, tasks):
        stream = await connect_local(path, NAMESPACE, tasks)
        stream.send(b"far away")
        assert await receive_count(stream, 1) == [b"far away"]


async def test_another_user_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with served(tmp_path) as (path, tasks):
        monkeypatch.setattr(local_socket, "peer_credentials", lambda sock: (os.geteuid() + 1, 1))
        with pytest.raises(DataDirectoryError, match="sudo -u"):
            await connect_local(path, NAMESPACE, tasks)
        raw = connect_raw(path)
        await anyio.wait_readable(raw)
        assert raw.recv(1) == b""
        raw.close()


async def test_a_deleted_socket_is_recreated_and_open_connections_survive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_socket, "LOOK_EVERY_S", 0.01)
    async with served(tmp_path) as (path, tasks):
        before = await connect_local(path, NAMESPACE, tasks)
        os.unlink(path)
        with anyio.fail_after(10):
            while not os.path.exists(path):
                await anyio.sleep(0.01)
        for stream in (before, await connect_local(path, NAMESPACE, tasks)):
            stream.send(b"here")
            assert await receive_count(stream, 1) == [b"here"]


def test_the_server_fails_when_its_directory_is_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_socket, "LOOK_EVERY_S", 0.01)
    directory = tmp_path / "node"
    directory.mkdir()

    async def story() -> None:
        async with served(directory):
            shutil.rmtree(directory)
            await anyio.sleep(10)

    with pytest.raises(BaseExceptionGroup) as ended:
        trio.run(story)
    assert "was removed while its node was running" in str(only(ended.value))


def test_a_directory_open_to_others_is_refused(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)

    async def serve() -> None:
        with trio.fail_after(10):
            await LocalSocketServer(str(tmp_path / "socket"), "own-peer-id").run()

    with pytest.raises(DataDirectoryError):
        trio.run(serve)


def test_a_regular_file_at_the_socket_path_is_not_replaced(tmp_path: Path) -> None:
    tmp_path.chmod(0o700)
    (tmp_path / "socket").write_text("not a socket")
    with pytest.raises(OSError, match="in use"):
        trio.run(LocalSocketServer(str(tmp_path / "socket"), "own-peer-id").run)
    assert (tmp_path / "socket").read_text() == "not a socket"


async def test_a_stale_socket_is_unreachable_until_a_new_server_replaces_it(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as stale, short_path(str(tmp_path / "socket")) as address:
        stale.bind(address)
    async with anyio.create_task_group() as tasks:
        with pytest.raises(PeerUnreachable, match=r"no process runs a node.*as another user"):
            await connect_local(str(tmp_path / "socket"), NAMESPACE, tasks)
    async with served(tmp_path) as (path, tasks):
        await connect_local(path, NAMESPACE, tasks)
        with pytest.raises(PeerUnreachable, match="does not serve"):
            await connect_local(path, "/raft/other", tasks)


async def test_sending_to_a_peer_that_does_not_read_raises_stream_overloaded(tmp_path: Path) -> None:
    async def never_read(stream: LocalStream, namespace: str) -> None:
        await anyio.sleep_forever()

    async with served(tmp_path, never_read) as (path, tasks):
        stream = await connect_local(path, NAMESPACE, tasks)

        def send_twice_what_fits() -> None:
            for _ in range(2 * MAX_QUEUED_BYTES // 1_000_000):
                stream.send(bytes(1_000_000))

        with pytest.raises(StreamOverloaded):
            send_twice_what_fits()


def greeting(value: object) -> bytes:
    return packed(msgpack.packb(value), Kind.HELLO)


@pytest.mark.parametrize(
    "words",
    [
        greeting([1, [NAMESPACE], {}, ""]),
        greeting([1, {"a": 1}, {}, ""]),
        greeting([1, NAMESPACE, "no map", ""]),
        greeting([1, NAMESPACE, {"plugins": 5}, ""]),
        greeting([1, NAMESPACE, {}, 5]),
        greeting([1]),
        greeting({"a": 1}),
        packed(b"\x91" * 8000, Kind.HELLO),
        packed(b"a frame before the greeting"),
        b"\xff" * 16,
    ],
)
async def test_a_malformed_greeting_closes_only_its_own_connection(words: bytes, tmp_path: Path) -> None:
    def look_at_plugins(namespace: str, wants: Wants) -> None:
        set(wants.get("plugins", ()))

    async with served(tmp_path, refuse=look_at_plugins) as (path, tasks):
        with connect_raw(path) as sock:
            sock.send(words)
            with trio.fail_after(5):
                await trio.lowlevel.wait_readable(sock)
            assert sock.recv(100) == b""
        stream = await connect_local(path, NAMESPACE, tasks)
        stream.send(b"there?")
        assert await receive_count(stream, 1) == [b"there?"]


@pytest.mark.usefixtures("many_descriptors")
async def test_connections_without_a_greeting_do_not_block_new_clients(tmp_path: Path) -> None:
    async with served(tmp_path) as (path, tasks):
        mute = []
        for _ in range(MAX_UNAUTHENTICATED + 8):
            mute.append(connect_raw(path))
            await trio.sleep(0)
        stream = await connect_local(path, NAMESPACE, tasks)
        stream.send(b"there?")
        assert await receive_count(stream, 1) == [b"there?"]
        for sock in mute:
            sock.close()


async def test_a_frame_that_is_read_together_with_the_greeting_is_delivered() -> None:
    """A node that is still starting sends the reason why it is not ready directly after its greeting."""
    here, there = socket.socketpair()
    with here, there:
        here.setblocking(False)
        there.sendall(greeting(["fields"]) + packed(b"the reason"))
        stream = LocalStream(here, "peer", 1)
        assert await stream.receive_hello() == ["fields"]
        assert await stream.receive() == [b"the reason"]
