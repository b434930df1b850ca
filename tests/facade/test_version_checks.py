"""A start waits briefly for a plugin's new version, and a program that gets an older version is warned once."""

import asyncio
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import trio

import tauraft
from tauraft.facade import version_checks
from tauraft.fsm import FSM, Context, Table, answers, applies
from tauraft.protocol.calls import PLUGIN_VERSION
from tauraft.server.replica.maintenance.upgrades import Upgrades
from tauraft.testing import MemoryCluster, SimulatedCluster
from tests.cluster.harness import ROOT
from tests.polling import wait_until

NAME, NAMESPACE = "test.versioned", "/raft/versions"
LONG_S = 25.0
slow = pytest.mark.slow


class First(FSM, name=NAME):
    rows: Table[int, int]

    @applies
    def run(self, context: Context) -> int:
        self.rows[0] = 1
        return 1

    @answers
    def read(self) -> int:
        return self.version


class Second(First, version=2):
    @applies
    def run(self, context: Context) -> int:
        return self.version


class Third(Second, version=3):
    pass


class Failing(Second, version=2):
    def upgrade(self, from_version, context):
        raise ValueError("this upgrade fails")


@pytest.fixture(autouse=True)
def _no_wait_runs_out(monkeypatch):
    """Make the wait so long that a busy machine does not reach its end, and fail a test that does."""
    monkeypatch.setattr(version_checks, "SWITCH_WAIT_S", LONG_S)
    began_s = time.monotonic()
    yield
    assert time.monotonic() - began_s < LONG_S


@pytest.fixture
def warned(caplog):
    return lambda: [message for message in caplog.messages if "the cluster still runs version" in message]


@pytest.fixture
def node(tmp_path):
    """Provide a function that makes the only member of a cluster that has run version 1."""

    def make(*plugins, kind=tauraft.Cluster, **options):
        return kind(NAMESPACE, data_dir=tmp_path / "data", plugins=plugins, expect=1, **options)

    with make(First) as cluster:
        cluster.submit(First.run())
    return make


@pytest.fixture
def polls(monkeypatch):
    """Keep the upgrade from ending, as a long migration or a lost quorum does, and list the questions about it."""
    asked, standing = [], Upgrades.standing
    monkeypatch.setattr(Upgrades, "_migration", lambda *_: None)
    monkeypatch.setattr(Upgrades, "standing", lambda self, name: asked.append(name) or standing(self, name))
    return asked


@pytest.mark.slow
def test_a_start_returns_once_the_newest_version_is_active(node, warned):
    with node(First, Second, Third) as cluster:
        assert cluster.submit(Third.run()) == 3
    assert warned() == []


@slow
@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())], ids=["trio", "asyncio"])
def test_an_async_start_waits_for_the_new_version(node, run):
    async def main():
        async with node(First, Second, Third, kind=tauraft.AsyncCluster) as cluster:
            return await cluster.query(Third.read())

    assert run(main) == 3


@slow
def test_a_start_waits_only_for_the_version_that_its_own_hold_allows(node, warned):
    for version in (1, 2, 3):
        with node(First, Second, Third, max_versions={NAME: version}) as cluster:
            assert cluster.submit(Third.run()) == version
    assert warned() == []


@slow
def test_a_failed_trial_ends_the_wait_and_a_fixed_version_is_waited_for(node, warned):
    for count in (1, 2):
        with node(First, Failing) as cluster:
            assert cluster.submit(Failing.run()) == 1
        assert len(warned()) == count
    with node(First, Second) as cluster:
        assert cluster.submit(Second.run()) == 2


@slow
def test_a_start_warns_once_and_continues_when_the_wait_runs_out(node, polls, warned, monkeypatch):
    monkeypatch.setattr(version_checks, "SWITCH_WAIT_S", 0.3)
    with node(First, Second) as cluster:
        assert cluster.submit(Second.run()) == 1
    (warning,) = warned()
    assert f"has version 2 of {NAME}" in warning and "under way" in warning


@slow
def test_the_timeout_of_a_start_ends_the_wait_without_an_error(node, polls, warned):
    node(First, Second).start(timeout=3).close()
    assert len(warned()) == 1


@slow
def test_a_start_does_not_wait_for_an_abandoned_upgrade(node, polls, warned):
    cluster = node(First, Second)
    with ThreadPoolExecutor() as pool:
        starting = pool.submit(cluster.start)
        wait_until(lambda: polls and "trial" in str(cluster.status().warnings), "the trial has begun")
        cluster.abandon_upgrade(NAME)
        starting.result().close()
    with cluster:
        assert len(warned()) == 2


@slow
def test_a_close_ends_a_start_that_waits(node, polls):
    cluster = node(First, Second)
    with ThreadPoolExecutor() as pool:
        starting = pool.submit(cluster.start)
        wait_until(lambda: len(polls) > 1, "the start waits")
        cluster.close()
        assert isinstance(starting.exception(), tauraft.AlreadyClosed)


@slow
def test_cancelling_a_start_that_waits_stops_the_node(node, polls):
    cluster = node(First, Second, kind=tauraft.AsyncCluster)

    async def main():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.start)
            await trio.to_thread.run_sync(wait_until, lambda: len(polls) > 1, "the start waits")
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert cluster.state == "stopped"


@slow
@pytest.mark.parametrize("is_held", [False, True])
def test_only_the_last_start_of_a_rolling_upgrade_waits_unless_another_member_holds(tmp_path, warned, is_held):
    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:

        def start(number, *plugins, **options):
            data_dir = tmp_path / str(number)
            return stack.enter_context(
                tauraft.Cluster(NAMESPACE, data_dir=data_dir, plugins=plugins, expect=3, **options)
            )

        def is_announced(status):
            text = " ".join(status.warnings)
            if is_held:
                return "max_versions" in text
            lacking = re.search("it is missing on (.*?);", text)
            return (len(lacking[1].split(", ")) if lacking else 0) == 3 - len(versions)

        versions = []
        for number, old in enumerate(list(pool.map(start, range(3), [First] * 3))):
            old.close()
            new = start(number, First, Second, max_versions={NAME: 1} if is_held and not number else {})
            versions.append(new.submit(Second.run()))
            wait_until(lambda new=new: new.can_stop(), "the members are healthy")
            # A member announces its versions just after its start. Stopping the leader now would delay that by a second.
            wait_until(lambda new=new: is_announced(new.status()), "the cluster knows this member's versions")
        assert (versions, len(warned())) == (([1, 1, 1], 0) if is_held else ([1, 1, 2], 2))


STANDBY = """
import logging, sys, tauraft
from tests.facade.test_version_checks import *
logging.basicConfig()
version_checks.SWITCH_WAIT_S = LONG_S
with tauraft.Cluster(NAMESPACE, data_dir=sys.argv[1], plugins=[First, Second]) as cluster:
    assert cluster.state == "standby"
"""


@slow
def test_a_standby_warns_at_once_if_its_node_lacks_the_version(node, tmp_path):
    with node(First):
        command = [sys.executable, "-c", STANDBY, tmp_path / "data"]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=60)
    assert done.stderr.count("still runs version 1") == 1


@pytest.mark.parametrize("method", ["submit", "submit_soon", "transaction", "query"])
@pytest.mark.slow
def test_a_message_of_a_version_that_is_not_installed_warns_once(warned, method):
    for versions in ([First, Second, Second], [First]):
        with MemoryCluster(plugins=[First]) as cluster:
            for version in versions:
                getattr(cluster, method)(version.read() if method == "query" else version.run())
        assert len(warned()) == 1  # The close has waited for the engine's log records.
    assert "plugins=" in warned()[0]


def test_a_new_cluster_begins_with_the_newest_version_without_a_warning(warned):
    with MemoryCluster(plugins=[First, Second]) as cluster:
        assert [cluster.submit(version.run()) for version in (First, Second)] == [2, 2]
    assert warned() == []


def test_a_remote_client_is_warned_only_before_the_upgrade(warned):
    with SimulatedCluster(plugins=[First], replicas=1) as cluster:
        assert cluster.client().submit(Second.run()) == 1
        cluster.upgrade([First, Second])
        assert cluster.client().submit(Second.run()) == 2
    assert len(warned()) == 1


def test_an_unknown_or_malformed_name_has_no_active_version():
    with MemoryCluster() as cluster:
        for arguments in ({}, {"name": {}}, {"name": "test.unknown"}):
            assert cluster._caller.call(PLUGIN_VERSION, arguments, None) == (0, False, False)
