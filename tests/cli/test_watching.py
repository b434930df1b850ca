"""Tests the output of `queue watch` and `group watch`, and how they resume from a revision.

These tests use the real apply engine in one process. The last tests cover the arguments that `watch` commands reject.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tauraft.cli.main import main
from tauraft.cli.watching import Line, lines_by_revision
from tauraft.facade._blocking.primitives import Primitives
from tauraft_plugins.fencing.fsm import HOLDERS, Fencing
from tauraft_plugins.groups.cli import MemberLines
from tauraft_plugins.queues.cli import ItemLines
from tauraft_primitives.groups.messages import MEMBERS, Join, LeaveGroup, members_of
from tauraft_primitives.queues.messages import ITEMS, Enqueue, Pop, items_of
from tests.facade.concurrency import InThread
from tests.facade.facades import blocking, end_session
from tests.facade.inspection import waiters
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


@pytest.fixture
def host() -> MachineHost:
    return MachineHost([*HOLDERS, Fencing])


@pytest.fixture
def cluster(host: MachineHost) -> Iterator[Primitives]:
    with blocking(host) as cluster:
        yield cluster


def watched(
    cluster: Primitives, lines_of: ItemLines | MemberLines, since: int | None, until: int = 0
) -> list[list[Line]]:
    """Watch the queue or group "x" from after ``since`` up to ``until``, and return the lines of each revision."""
    table, (low, high) = (ITEMS, items_of("x")) if isinstance(lines_of, ItemLines) else (MEMBERS, members_of("x"))
    found: list[list[Line]] = []
    with cluster.watch(table, low=low, high=high, since_revision=since, with_state=since is None) as watch:  # type: ignore[arg-type]
        for lines in lines_by_revision(watch, lines_of, begins_with_state=since is None):  # type: ignore[arg-type]
            found.append(lines)
            if lines[0][0]["revision"] >= until:
                break
    return found


def flat(found: list[list[Line]]) -> list[dict[str, Any]]:
    return [line for lines in found for line, _ in lines]


def goes_on_from_each_revision(cluster: Primitives, lines_of: ItemLines | MemberLines, found: list[list[Line]]) -> bool:
    """Return whether a watch that resumes after any printed revision prints exactly the remaining lines, each once."""
    revisions = [lines[0][0]["revision"] for lines in found]
    assert all(
        line["revision"] == revision for lines, revision in zip(found, revisions, strict=True) for line, _ in lines
    )
    return revisions == sorted(set(revisions)) and all(
        watched(cluster, lines_of, revision, revisions[-1]) == found[place + 1 :]
        for place, revision in enumerate(revisions[:-1])
    )


# ---- queues ----


def test_queue_watch_reports_each_item_transition_and_resumes_from_any_revision(cluster: Primitives) -> None:
    queue = cluster.queue("x", max_attempts=2)
    first = queue.put(b"one", id="1", priority=3, group="g").revision
    queue.claim(visibility=60).nack(reason="busy")
    job = queue.claim(visibility=60)
    job.extend(90)  # the watch prints nothing for this
    job.bury("no such address")
    cluster.queue("x\0").put(b"of another queue", id="3")
    queue.redrive()
    queue.pop()
    queue.put(b"two", id="2", delay=0.01)
    wait_until(lambda: queue.stats().ready == 1, "it is due", timeout_s=5)
    queue.purge()
    queue.put(b"one", id="1", ttl=0.01)
    wait_until(lambda: queue.stats().ready == 0, "it is gone", timeout_s=5)
    last = queue.put(b"", id="3").revision

    found = watched(cluster, ItemLines("x"), first - 1, last)
    lines = flat(found)
    assert [(line["event"], line["item"]["id"], line["item"]["state"]) for line in lines] == [
        ("put", "1", "ready"),
        ("claimed", "1", "claimed"),
        ("returned", "1", "ready"),
        ("claimed", "1", "claimed"),
        ("dead", "1", "dead"),
        ("redriven", "1", "ready"),
        ("acked", "1", "acked"),
        ("put", "2", "delayed"),
        ("due", "2", "ready"),
        ("purged", "2", "purged"),
        ("put", "1", "ready"),
        ("expired", "1", "expired"),
        ("put", "3", "ready"),
    ]
    assert lines[4] == {
        "event": "dead",
        "name": "x",
        "revision": lines[4]["revision"],
        "item": {
            "id": "1", "state": "dead", "group": "g", "priority": 3, "attempts": 2, "token": None,
            "reason": "no such address", "history": ["nack: busy"],
        },
    }  # fmt: skip
    words = [text.removeprefix(f"{line['revision']} x: ") for one in found for line, text in one]
    assert words[:6] == [
        "1 put, ready",
        f"1 claimed, token {lines[1]['item']['token']}, attempt 1",
        "1 returned (nack: busy), ready",
        f"1 claimed, token {job.token}, attempt 2",
        "1 dead: no such address after 2 attempts",
        "1 redriven",
    ]
    assert goes_on_from_each_revision(cluster, ItemLines("x"), found)


@pytest.mark.slow
def test_queue_watch_groups_the_transitions_of_one_command(host: MachineHost, cluster: Primitives) -> None:
    queue = cluster.queue("x")
    with blocking(host) as other:
        first, _ = cluster.transaction(Enqueue("x", b"", id="1"), Pop("x"))
        waits = InThread(lambda: queue.claim(timeout=10))
        wait_until(lambda: waiters(host) == 1, "it waits", timeout_s=5)
        other.queue("x").put(b"", id="2")
        lost = waits.value()
        waits = InThread(lambda: other.queue("x").claim(timeout=10))
        wait_until(lambda: waiters(host) == 1, "it waits", timeout_s=5)
        lost.nack(reason="busy")
        job = waits.value()
        last = other.queue("x").put(b"", id="3").revision
        found = watched(cluster, ItemLines("x"), first.revision - 1, last)
    assert [[(line["event"], line["item"]["token"]) for line, _ in lines] for lines in found] == [
        [("put", None), ("acked", None)],
        [("put", lost.token), ("claimed", lost.token)],
        [("returned", job.token), ("claimed", job.token)],
        [("put", None)],
    ]
    assert [text.partition(" x: ")[2] for _, text in found[2]] == [
        "2 returned (nack: busy)",
        f"2 claimed, token {job.token}, attempt 2",
    ]


def test_deleting_a_queue_reports_its_waiting_items_as_purged(cluster: Primitives) -> None:
    queue = cluster.queue("x")
    queue.put(b"", id="finished")
    queue.pop()
    before = queue.put(b"", id="waiting").revision
    queue.delete()
    last = queue.put(b"", id="later").revision
    found = watched(cluster, ItemLines("x"), before, last)
    events = [(line["event"], line["item"]["id"]) for lines in found for line, _ in lines]
    assert events == [("purged", "waiting"), ("put", "later")]


def test_queue_watch_starts_with_the_state_and_resyncs_after_compaction(host: MachineHost, cluster: Primitives) -> None:
    assert host.replica is not None
    queue = cluster.queue("x")
    first = queue.put(b"", id="0").revision
    ((state,),) = watched(cluster, ItemLines("x"), None)
    assert (state[0]["event"], state[0]["name"]) == ("state", "x")
    assert [item["id"] for item in state[0]["items"]] == ["0"]
    assert state[1] == f"{state[0]['revision']} x: 1 ready, 0 delayed, 0 claimed, 0 dead"
    host.replica.change_log._max_bytes = 2_000
    for number in range(1, 30):
        last = queue.put(b"x" * 100, id=str(number)).revision
        queue.pop()
    ((resync,),) = watched(cluster, ItemLines("x"), first)
    assert resync[0]["event"] == "resync" and resync[0]["revision"] >= last
    assert [(item["id"], item["state"]) for item in resync[0]["items"]] == [("29", "ready")], "not what has ended"
    assert resync[1].endswith(
        " x (resync: earlier changes are no longer available): 1 ready, 0 delayed, 0 claimed, 0 dead"
    )


# ---- groups ----


def test_group_watch_reports_each_member_change_and_resumes_from_any_revision(
    host: MachineHost, cluster: Primitives
) -> None:
    group = cluster.group("x")
    a = group.join(b"one", id="a")
    cluster.group("x\0").join(id="a")
    a.update("two")
    _, joined = cluster.transaction(LeaveGroup("x", "a", a.token), Join("x", "a"))
    doomed = blocking(host).start()
    doomed.group("x").join(id="b")
    doomed.group("x").join(id="c")
    end_session(host, doomed)
    last = group.join(id="d").token
    found = watched(cluster, MemberLines("x"), a.token - 1, last)
    assert [[(line["event"], line["member"]["id"]) for line, _ in lines] for lines in found] == [
        [("joined", "a")],
        [("updated", "a")],
        [("left", "a"), ("joined", "a")],
        [("joined", "b")],
        [("joined", "c")],
        [("left", "b"), ("left", "c")],
        [("joined", "d")],
    ]
    lines = flat(found)
    assert [lines[place]["member"]["metadata"] for place in range(4)] == ["one", "two", "two", ""]
    assert lines[3]["member"]["token"] == joined.token
    assert set(lines[0]) == {"event", "name", "revision", "member"}
    assert set(lines[0]["member"]) == {"id", "owner", "metadata", "metadata_base64", "since", "token"}
    words = found[0][0][1]
    assert words.startswith(f"{lines[0]['revision']} x: a joined: test@") and words.endswith(
        f" ('one'), token {a.token}"
    )
    assert goes_on_from_each_revision(cluster, MemberLines("x"), found)
    doomed.close()


def test_group_watch_starts_with_the_members_and_resyncs_after_compaction(
    host: MachineHost, cluster: Primitives
) -> None:
    assert host.replica is not None
    a = cluster.group("x").join(id="a")
    ((state,),) = watched(cluster, MemberLines("x"), None)
    assert set(state[0]) == {"event", "name", "revision", "members"} and state[0]["event"] == "state"
    assert [member["id"] for member in state[0]["members"]] == ["a"] and state[1].endswith(" x: a")
    host.replica.change_log._max_bytes = 2_000
    for number in range(30):
        a.update(f"{number}" * 50)
    ((resync,),) = watched(cluster, MemberLines("x"), a.token)
    assert resync[0]["event"] == "resync" and resync[0]["members"][0]["metadata"] == "29" * 50
    assert resync[1].endswith(" x (resync: earlier changes are no longer available): a")


# ---- invalid arguments ----

WATCHES = [
    ("kv",),
    ("lock", "x"),
    ("election", "x"),
    ("barrier", "x"),
    ("cron",),
    ("queue", "x"),
    ("group", "x"),
]


def exited(*arguments: str) -> int:
    with pytest.raises(SystemExit) as ended:
        main(arguments)
    assert isinstance(ended.value.code, int)
    return ended.value.code


@pytest.mark.parametrize("watch", WATCHES, ids=lambda watch: str(watch[0]))
def test_a_negative_since_and_no_namespace_are_wrong_usage(
    watch: tuple[str, ...], capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TAURAFT_NAMESPACE", raising=False)
    group, *rest = watch
    assert exited("-n", "/raft/x", group, "watch", *rest, "--since", "-1") == 2
    assert "'--since': -1 is not in the range x>=0" in capsys.readouterr().err
    assert exited("--json", group, "watch", *rest) == 2
    error = json.loads(capsys.readouterr().err)["error"]
    assert (error["code"], error["outcome"]) == ("usage", "not-applied") and "name the cluster" in error["message"]


@pytest.mark.parametrize("group", ["queue", "group"])
def test_a_bad_name_is_wrong_usage_and_no_cluster_is_unavailable(
    group: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exited("-n", "/raft/x", group, "watch", "") == 2
    assert "empty" in capsys.readouterr().err
    there = ("-n", "/raft/x", "--data-dir", str(tmp_path), "--timeout", "0.1", "--json")
    assert exited(*there, group, "watch", "x") == 3
    said = capsys.readouterr()
    assert said.out == "" and set(json.loads(said.err)["error"]) == {"code", "message", "outcome"}
