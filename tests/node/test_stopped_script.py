"""Tests that time passes between two runs of a script with a real data directory. Covers: SAFETY 123."""

import tauraft
from tauraft.engine.engine import SystemClock
from tauraft.limits import SECOND_NS


def test_a_ttl_of_90_seconds_expires_at_the_third_run_of_a_script_that_runs_each_minute(tmp_path, monkeypatch) -> None:
    wall_ns, found = SystemClock().wall_ns, []
    for minute in range(3):
        monkeypatch.setattr(SystemClock, "wall_ns", lambda _, minute=minute: wall_ns() + minute * 60 * SECOND_NS)
        with tauraft.Cluster("/raft/script", data_dir=tmp_path / "data", expect=1) as cluster:
            if minute == 0:
                cluster.kv.put("alerted", "", ttl=90)
            found.append(cluster.kv.get("alerted") is not None)
    assert found == [True, True, False]
