"""Rotates the cluster key while nodes and clients are in use, through key files and through rolling restarts."""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

import tauraft
from tauraft.cli.main import root
from tauraft.keys import Key, Rank, read_key_file
from tests.cluster.nodes import NAMESPACE, Nodes
from tests.polling import wait_until

pytestmark = pytest.mark.slow

OLD, NEW = Key(Rank.MEMBER, bytes(range(32))), Key(Rank.MEMBER, bytes(reversed(range(32))))


@pytest.fixture(autouse=True)
def look_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.client.links.key_file.LOOK_S", 0.3)


def write(file: Path, *keys: Key) -> None:
    file.write_bytes(b"\n".join(key.encode() for key in keys))


def accept(nodes: Sequence[tauraft.Cluster], *keys: Key) -> bool:
    return [one.keys for one in nodes[0].member_keys()] == [tuple(key.name for key in keys)] * len(nodes)


@contextmanager
def writing(*users: tauraft.Client | tauraft.Cluster) -> Iterator[None]:
    """Increment a counter through each of ``users`` during the block, then check that no call failed or was lost."""
    stop, counted, failed = threading.Event(), dict.fromkeys(range(len(users)), 0), list[BaseException]()

    def count(number: int) -> None:
        try:
            while not stop.is_set():
                counted[number] = users[number].counter(f"user {number}").add()
        except BaseException as error:
            failed.append(error)

    threads = [threading.Thread(target=count, args=(number,)) for number in counted]
    for thread in threads:
        thread.start()
    try:
        yield
        before = dict(counted)
        wait_until(lambda: failed or all(counted[number] > before[number] for number in counted), "all still write")
    finally:
        stop.set()
        for thread in threads:
            thread.join(30)
    assert not failed, failed
    assert [users[0].counter(f"user {number}").get() for number in counted] == list(counted.values())


def test_a_key_is_rotated_through_key_files_without_downtime(nodes: Nodes, tmp_path: Path) -> None:
    files = {name: tmp_path / f"{name}.key" for name in "abc"}
    clients_file = tmp_path / "clients.key"
    for file in files.values():
        write(file, OLD)
    write(clients_file, OLD.derive(Rank.CLIENT))
    members = [nodes.make(name, key_file=file) for name, file in files.items()]
    starting = [threading.Thread(target=member.start, args=(40,)) for member in members]
    for thread in starting:
        thread.start()
    for thread in starting:
        thread.join()
    wait_until(lambda: [member.role for member in members[0].members()] == ["voter"] * 3, "all are voters")
    addresses = [address for member in members for address in member.addresses]
    client = nodes.keep(tauraft.Client(NAMESPACE, addresses, key_file=clients_file)).start(timeout=10)
    left = nodes.keep(tauraft.Client(NAMESPACE, addresses, encryption_key=OLD.derive(Rank.CLIENT).encode(), timeout=2))
    left.start(timeout=10)
    of_a = files["a"]

    def rotate() -> Result:
        return CliRunner().invoke(root, ["-n", NAMESPACE, "--address", addresses[0], "key", "rotate", str(of_a)])

    with writing(client, *members):
        assert rotate().exit_code == 0
        _, new = read_key_file(str(of_a))
        files["b"].write_bytes(of_a.read_bytes())
        wait_until(
            lambda: new.name in members[0].member_keys()[0].keys + members[0].member_keys()[1].keys, "some accept it"
        )
        refused = rotate()
        assert refused.exit_code == 1 and "the old key was not removed" in refused.stderr
        files["c"].write_bytes(of_a.read_bytes())
        wait_until(lambda: accept(members, OLD, new), "all accept the new key")
        assert left.counter("left").add() == 1
        write(clients_file, OLD.derive(Rank.CLIENT), new.derive(Rank.CLIENT))
        assert rotate().exit_code == 0
        assert read_key_file(str(of_a)) == (new,)
        for name in "bc":
            files[name].write_bytes(of_a.read_bytes())
        wait_until(lambda: accept(members, new), "all have the new key alone")
        # A client that has only the old key is no longer served, even though it was already connected.
        with pytest.raises((tauraft.WrongKey, tauraft.Unavailable)):
            wait_until(lambda: left.counter("left").add() < 0, "it is cut off")
    with nodes.keep(tauraft.Client(NAMESPACE, addresses, encryption_key=new.derive(Rank.CLIENT).encode())) as late:
        assert late.counter("left").get() >= 1


def test_a_key_file_that_became_unreadable_changes_nothing(
    nodes: Nodes, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "a.key"
    write(file, OLD)
    (running,) = nodes.start("a", key_file=file)
    for text in (b"", OLD.derive(Rank.CLIENT).encode()):
        caplog.clear()
        file.write_bytes(text)
        wait_until(lambda: "the previous keys stay in use" in caplog.text, "it is told")
        assert accept([running], OLD)
    assert OLD.derive(Rank.CLIENT).secret.hex() not in caplog.text


def test_a_key_is_changed_by_restarting_the_nodes_one_after_another_twice(nodes: Nodes) -> None:
    members = nodes.voters("a", "b", "c", encryption_key=OLD.encode())
    addresses = [address for member in members for address in member.addresses]
    old, new = OLD.derive(Rank.CLIENT).encode(), NEW.derive(Rank.CLIENT).encode()

    def restart(*keys: Key) -> None:
        for number, member in enumerate(members):
            member.close(20)
            options = {"listen": [address.partition("/p2p/")[0] for address in addresses_of[number]]}
            members[number] = nodes.make(
                str(member.options.label), encryption_key=[key.encode() for key in keys], **options
            ).start(timeout=40)
            wait_until(
                lambda: not [text for text in members[0].status().warnings if "reachable" in text],
                "all are there again before the next one goes",
            )

    addresses_of = [member.addresses for member in members]
    with nodes.keep(tauraft.Client(NAMESPACE, addresses, encryption_key=old, timeout=30)) as client, writing(client):
        restart(OLD, NEW)
    with nodes.keep(tauraft.Client(NAMESPACE, addresses, encryption_key=new, timeout=30)) as client, writing(client):
        restart(NEW)
        assert accept(members, NEW)


def test_a_member_that_missed_a_key_rotation_is_refused_until_it_has_the_new_key(nodes: Nodes) -> None:
    first, second, away = nodes.voters("a", "b", "c", encryption_key=[OLD.encode(), NEW.encode()])
    first.set("k", "v")
    for member in (away, second, first):
        member.close(20)
    back = [nodes.make(str(member.options.label), encryption_key=NEW.encode()) for member in (first, second)]
    starting = [threading.Thread(target=member.start, args=(40,)) for member in back]
    for thread in starting:
        thread.start()
    for thread in starting:
        thread.join()
    with pytest.raises(tauraft.TauraftError, match="no encryption key in common"):
        nodes.make(str(away.options.label), encryption_key=OLD.encode()).start(timeout=8)
    wait_until(lambda: any("no encryption key" in text for text in back[0].status().warnings), "the others say it too")
    again = nodes.make(str(away.options.label), encryption_key=NEW.encode()).start(timeout=30)
    assert again.get("k") == b"v" and len(again.members()) == 3
