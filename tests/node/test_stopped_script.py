"""Tests that time passes between two runs of a script with a real data directory. Covers: SAFETY 123, SAFETY 135."""

import pytest

import tauraft
from tauraft.engine.engine import SystemClock
from tauraft.fsm import FSM, Context, applies
from tauraft.limits import SECOND_NS
from tauraft.util.system import boot_clock_id


class Stopwatch(FSM, name="acme.stopwatch"):
    @applies
    def read(self, context: Context) -> int:
        return context.now_ns // SECOND_NS


def advance(monkeypatch: pytest.MonkeyPatch, seconds: int) -> None:
    for name in ("wall_ns", "boottime_ns"):
        read_ns = getattr(SystemClock, name)
        monkeypatch.setattr(SystemClock, name, staticmethod(lambda read_ns=read_ns: read_ns() + seconds * SECOND_NS))


def test_a_ttl_of_90_seconds_expires_at_the_third_run_of_a_script_that_runs_each_minute(tmp_path, monkeypatch) -> None:
    found = []
    for minute in range(3):
        with tauraft.Cluster("/raft/script", data_dir=tmp_path / "data", expect=1) as cluster:
            if minute == 0:
                cluster.kv.put("alerted", "", ttl=90)
            found.append(cluster.kv.get("alerted") is not None)
        advance(monkeypatch, 60)
    assert found == [True, True, False]


@pytest.mark.skipif(not boot_clock_id(), reason="this system has no boot id")
def test_the_cluster_clock_counts_the_hour_between_two_runs_of_a_script(tmp_path, monkeypatch) -> None:
    readings = []
    for _ in range(2):
        with tauraft.Cluster("/raft/script", data_dir=tmp_path / "data", expect=1, plugins=[Stopwatch]) as cluster:
            readings.append(cluster.submit(Stopwatch.read()))
        advance(monkeypatch, 3_600)
    assert 3_600 <= readings[1] - readings[0] < 2 * 3_600
