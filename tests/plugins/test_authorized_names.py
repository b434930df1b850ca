"""The hook ``tauraft_authorize`` sees the names that a request touches, and is asked again during a watch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from tauraft import hookimpl
from tauraft.commands import Get, Put
from tauraft.errors import Refused
from tauraft.testing import MemoryCluster
from tauraft_primitives.cron import messages as cron
from tauraft_primitives.kv.messages import Compare, Write, WriteBatch
from tauraft_primitives.locks.messages import Info, ListLocks
from tauraft_primitives.queues.messages import Enqueue


class Recorder:
    def __init__(self) -> None:
        self.seen: set[tuple[str, bool]] = set()
        self.refused: set[str | None] = set()

    @hookimpl
    def tauraft_authorize(self, name: str | None, is_prefix: bool) -> bool:
        if name is not None:
            self.seen.add((name, is_prefix))
        return name not in self.refused


HOOK = Recorder()


@pytest.fixture(scope="module")
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster(plugins=[HOOK]) as cluster:
        yield cluster


def open_watch(cluster: MemoryCluster, **options: Any) -> None:
    with cluster.kv.watch(**options):
        pass


@pytest.mark.parametrize(
    ("request_", "names", "prefixes"),
    [
        (lambda cluster: cluster.kv.put("key", b""), {"key"}, set()),
        (lambda cluster: cluster.query(Info("lock")), {"lock"}, set()),
        (lambda cluster: cluster.submit(Enqueue("queue", b"")), {"queue"}, set()),
        (lambda cluster: cluster.submit(WriteBatch((Write("a", b""), Write("b", None)))), {"a", "b"}, set()),
        (
            lambda cluster: cluster.kv.transaction([Compare("a", "exists", "==", True)], [Put("b", b"")], [Get("c")]),
            {"a", "b", "c"},
            set(),
        ),
        (lambda cluster: list(cluster.kv.keys("dir/")), set(), {"dir/"}),
        (lambda cluster: open_watch(cluster, key="one"), {"one"}, set()),
        (lambda cluster: open_watch(cluster, prefix="dir/"), set(), {"dir/"}),
        (open_watch, set(), {""}),
        (lambda cluster: cluster.query(ListLocks("", 1)), set(), {""}),
        (lambda cluster: cluster.browse("tauraft_kv_kv"), set(), {""}),
    ],
)
def test_the_hook_sees_each_name_and_prefix(
    cluster: MemoryCluster, request_: Callable[[MemoryCluster], object], names: set[str], prefixes: set[str]
) -> None:
    HOOK.seen.clear()
    request_(cluster)
    assert HOOK.seen == {(name, False) for name in names} | {(prefix, True) for prefix in prefixes}


def test_one_refused_name_stops_the_whole_batch(cluster: MemoryCluster) -> None:
    HOOK.refused.add("forbidden")
    with pytest.raises(Refused, match="tauraft_authorize"):
        cluster.submit(WriteBatch((Write("first", b""), Write("forbidden", b""))))
    assert cluster.kv.get("first") is None


def test_a_watch_ends_instead_of_delivering_a_change_once_the_hook_refuses_it(cluster: MemoryCluster) -> None:
    with cluster.kv.watch(prefix="watched/") as watch:
        HOOK.refused.add("watched/")
        cluster.kv.put("watched/1", b"secret")
        with pytest.raises(Refused, match="tauraft_authorize"):
            next(iter(watch))


def test_a_hook_without_the_new_arguments_is_asked_as_often_for_a_batch_as_for_one_write() -> None:
    asked: list[str] = []

    class Earlier:
        @hookimpl
        def tauraft_authorize(self, peer: str, namespace: str, action: str, rank: str) -> None:
            asked.append(action)

    with MemoryCluster(plugins=[Earlier()]) as cluster:
        cluster.kv.put("a", b"")
        cluster.submit(WriteBatch((Write("a", b""), Write("b", b""), Write("c", b""))))
    assert asked.count("submit:tauraft.kv/WriteBatch") == asked.count("submit:tauraft.kv/Put") > 0


def test_a_hook_that_forbids_the_renewal_of_a_lock_also_applies_when_locks_are_renewed_together() -> None:
    class LimitsHolds:
        @hookimpl
        def tauraft_authorize(self, action: str, name: str | None) -> bool:
            return (action, name) != ("submit:tauraft.locks/Renew", "limited")

    with MemoryCluster(plugins=[LimitsHolds()]) as cluster:
        holds = [cluster.lock(name, ttl=5).acquire() for name in ("limited", "other")]
        for _ in range(12):
            cluster.advance(0.5)
        assert [hold.lost.is_set() for hold in holds] == [True, False]


@pytest.mark.parametrize(
    ("forbidden", "call"),
    [
        ("Put", lambda cluster: cluster.schedules.update("job", spec="@hourly")),
        ("Serve", lambda cluster: cluster.submit(cron.Take(1))),
        ("GiveBack", lambda cluster: cluster.submit(cron.Defer(1))),
        ("Finish", lambda cluster: cluster.submit(cron.Report((cron.Result("job", datetime.now(UTC), 1),)))),
    ],
)
def test_a_hook_that_forbids_a_cron_command_also_forbids_its_replacement(
    forbidden: str, call: Callable[[MemoryCluster], object]
) -> None:
    refused = set[str]()

    class Forbids:
        @hookimpl
        def tauraft_authorize(self, action: str) -> bool:
            return action not in refused

    with MemoryCluster(plugins=[Forbids()]) as cluster:
        cluster.schedules.put("job", "@daily")
        cluster.submit(cron.Register(("job",)))
        refused.add(f"submit:tauraft.cron/{forbidden}")
        with pytest.raises(Refused, match=f"tauraft_authorize.*/{forbidden} "):
            call(cluster)


class DenyList:
    """Refuses cron's messages by their tag, either for one name or, with None, for all names."""

    def __init__(self) -> None:
        self.refused: set[tuple[str, str | None]] = set()

    @hookimpl
    def tauraft_authorize(self, action: str, name: str | None) -> bool:
        tag = action.partition("tauraft.cron/")[2]
        return not self.refused & {(tag, name), (tag, None)}


@pytest.fixture
def deny_list() -> DenyList:
    return DenyList()


@pytest.fixture
def payroll(deny_list: DenyList) -> Iterator[MemoryCluster]:
    """A cluster whose session has registered the function "pay", for which a run of the job "payroll" waits."""
    with MemoryCluster(plugins=[deny_list]) as cluster:
        cluster.schedules.put("payroll", "@yearly", function="pay", args={"to": "ada"}, run_now=True)
        cluster.submit(cron.Register(("pay",)))
        yield cluster


@pytest.mark.parametrize("refused", [("Register", "pay"), ("Serve", None), ("Begin", None)], ids=lambda one: one[0])
def test_a_client_that_may_not_run_a_function_cannot_report_its_runs(
    payroll: MemoryCluster, deny_list: DenyList, refused: tuple[str, str | None]
) -> None:
    """Covers: SAFETY 88."""
    run = payroll.submit(cron.Take(1))[0].assigned
    report = cron.Report((cron.Result(run.job, run.scheduled_at, run.token, function="pay"),))
    deny_list.refused = {refused}
    with pytest.raises(Refused, match="tauraft_authorize"):
        payroll.submit(report)
    deny_list.refused = {("Register", "other")}
    assert payroll.submit(report) == ()


def test_the_rules_of_time_zones_need_the_permission_to_put_any_job(
    payroll: MemoryCluster, deny_list: DenyList
) -> None:
    deny_list.refused = {("Put", "")}
    with pytest.raises(Refused, match="tauraft_authorize"):
        payroll.submit(cron.UpdateZones())


@pytest.mark.parametrize(
    ("refused", "call"),
    [
        (("Begin", None), lambda cluster: cluster.submit(cron.Take(1))),
        (("FindJobs", "payroll"), lambda cluster: cluster.submit(cron.Update("payroll", (), is_limited=True))),
        (("FindJobs", ""), lambda cluster: cluster.query(cron.FindTrouble(1, 1))),
        (("Register", "pay"), lambda cluster: cluster.query(cron.GetFailureArgs(1, "pay"))),
    ],
    ids=["Take", "Update", "FindTrouble", "GetFailureArgs"],
)
def test_a_newer_cron_message_returns_nothing_that_a_hook_withholds(
    payroll: MemoryCluster,
    deny_list: DenyList,
    refused: tuple[str, str | None],
    call: Callable[[MemoryCluster], object],
) -> None:
    deny_list.refused = {refused}
    with pytest.raises(Refused, match=f"tauraft_authorize.*/{refused[0]} "):
        call(payroll)


def test_a_hook_sees_the_function_of_a_schedule_that_is_updated(payroll: MemoryCluster, deny_list: DenyList) -> None:
    deny_list.refused = {("Put", "pay")}
    with pytest.raises(Refused, match="tauraft_authorize"):
        payroll.schedules.update("payroll", args={"to": "bob"})
    deny_list.refused = {("Put", "other")}
    assert payroll.schedules.update("payroll", args={"to": "bob"}).args == {"to": "bob"}
