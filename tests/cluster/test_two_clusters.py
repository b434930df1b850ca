"""Tests a split brain in real processes: two clusters with one name meet, and merge or are healed by an operator.

See docs/internals/forming.md.
"""

from __future__ import annotations

import json
import time
from functools import partial
from typing import Any

import pytest

from tests.cluster.command_line import NAMESPACE, tauraft
from tests.cluster.harness import Processes, Worker, WorkerError
from tests.polling import wait_until

pytestmark = pytest.mark.slow


def apart(processes: Processes) -> list[Worker]:
    """Start two nodes that each bootstrap their own cluster, and discover each other afterwards."""
    return [processes.node(data_dir=str(processes.directory / f"d{n}"), force_bootstrap=True) for n in range(2)]


def cluster_of(node: Worker) -> Any:
    """Return the node's cluster id, or None if the node is switching clusters or lost its session in the switch."""
    try:
        return node.ask("cluster.status().cluster_id")
    except WorkerError:
        return None


def test_an_empty_cluster_dissolves_into_the_other_while_its_program_runs(processes: Processes) -> None:
    one, other = apart(processes)
    one.ask("cluster.kv.put('greeting', b'hello') and None")
    stays = cluster_of(one)
    wait_until(lambda: cluster_of(other) == stays, "the empty cluster dissolves")
    assert other.ask("cluster.kv.get('greeting').value.decode()") == "hello"
    assert other.ask("cluster.lock('nightly').acquire(timeout=0).token")
    assert one.ask("len(cluster.members())") == 2
    assert not list(processes.directory.glob("d1/*.old-*")), "there was nothing to keep"


def split(processes: Processes) -> tuple[Worker, Worker, str, str]:
    """Start two clusters that both have data, wait until they report the split brain, and return both nodes and ids."""
    one = processes.node(data_dir=str(processes.directory / "d0"))
    alone = processes.node(data_dir=str(processes.directory / "d1"), discovery=[], bootstrap_timeout=0)
    for name, node in (("one", one), ("other", alone)):
        node.ask(f"cluster.kv.put('{name}', b'1') and cluster.kv.put('both', b'{name}') and None")
    alone.end()
    other = processes.node(data_dir=str(processes.directory / "d1"))
    for node in (one, other):
        wait_until(partial(reports, node), "both report it")
    return one, other, cluster_of(one), cluster_of(other)


def has_healed(node: Worker, keep: str) -> bool:
    """Try to heal the split brain, and return whether it worked. Callers retry, as an operator would."""
    try:
        return bool(node.ask(f"cluster.heal('{keep}') and len(cluster.members()) == 2"))
    except WorkerError as error:
        if "run this again" not in error.message:
            raise
        return False


def reports(node: Worker) -> bool:
    return "SplitBrain" in node.ask("str(cluster.status().warnings)")


def test_a_split_brain_is_reported_once_and_heal_keeps_the_chosen_cluster(processes: Processes) -> None:
    one, other, keep, gone = split(processes)
    with pytest.raises(WorkerError, match=r"SplitBrain: .* choose the one to keep"):
        one.ask("cluster.heal()")
    with pytest.raises(WorkerError, match="not the id of a cluster"):
        one.ask("cluster.heal('ffff0000ffff')")
    token = other.ask("kept.update(hold=cluster.lock('nightly').acquire()) or kept['hold'].token")
    issued = other.ask("cluster.ids('orders').reserve(500)[-1]")
    doctor = processes.tauraft("d0", "doctor")
    urgent = [finding["text"] for finding in json.loads(doctor.stdout)["findings"] if finding["is_urgent"]]
    assert doctor.returncode == 1 and any("SplitBrain" in text for text in urgent)

    told = tauraft(processes, "heal", "--keep", keep[:8], "--import-missing-keys", directory="d1")
    assert told.pop("hold_off_s") > 0 and told == {"kept": keep, "dissolved": [gone], "imported": 1}
    assert one.errors.count("SplitBrain") == 1
    assert one.ask("{e.key: e.value.decode() for e in cluster.kv.items()}") == {"one": "1", "other": "1", "both": "one"}
    assert tauraft(processes, "heal", "--keep", keep, "--hold-off", "1", directory="d0")["hold_off_s"] <= 1
    assert one.ask("cluster.heal(hold_off=0)")["hold_off_s"] == 0
    assert one.ask("cluster.lock('nightly').acquire(timeout=25).token") > token
    assert one.ask("cluster.ids('orders').next()") > issued
    wait_until(lambda: other.ask("kept['hold'].lost.is_set()"), "its holder is told")
    assert other.ask("cluster.kv.get('both').value.decode()") == "one", "its program goes on, in the kept cluster"
    assert not reports(one)

    # The archive of the dissolved cluster can be restored under another namespace, and read with the usual tools.
    (archive,) = processes.directory.glob("d1/raft-test.old-1/archive.tar")
    restored = processes.script(
        "import subprocess, sys\n"
        f"subprocess.run([sys.executable, '-m', 'tauraft', '-n', '/raft/old', '--data-dir', 'old', 'restore', {str(archive)!r}], check=True)\n"
        "import tauraft\n"
        "with tauraft.Cluster('/raft/old', data_dir='old') as cluster:\n"
        "    print(*[row[0] for row in cluster.sql('SELECT value FROM kv ORDER BY key')])\n"
    )
    assert restored.line().startswith("/raft/old is restored")
    assert restored.line().startswith("Fencing tokens and ids continue above")
    restored.line()
    assert "other" in restored.line()


def test_heal_detects_a_split_brain_right_after_a_restart(processes: Processes) -> None:
    one, *_ = split(processes)
    one.kill()
    with pytest.raises(WorkerError, match="SplitBrain: there are 2 clusters"):
        processes.again(one).ask("cluster.heal()")


def test_a_killed_heal_is_finished_by_running_it_again(processes: Processes) -> None:
    """The command and the dissolving cluster's node are killed once the kept cluster has recorded the decision."""
    one, other, keep, _ = split(processes)
    other.ask("[cluster.kv.put(f'{n}', bytes(1000)) for n in range(300)] and None")
    directory = str(processes.directory / "d0")
    healing = processes.start(["-m", "tauraft", "-n", NAMESPACE, "--data-dir", directory, "heal", "--keep", keep])
    while healing.is_alive() and one.ask("cluster.status().revision") < 1 << 40:
        time.sleep(0.001)
    other.kill()
    healing.kill()
    processes.again(other)
    wait_until(lambda: has_healed(one, keep), "its node joins")
    told = tauraft(processes, "heal", "--import-missing-keys", directory="d1")
    assert told["imported"] == 301
    assert len(list(processes.directory.glob("d1/*.old-*"))) == 1


def test_hosts_that_ran_alone_say_why_they_wait_and_serve_once_they_are_healed(processes: Processes) -> None:
    """Covers: SAFETY 109, 110."""
    directories = [str(processes.directory / f"d{number}") for number in range(2)]
    for directory in directories:
        alone = processes.node(data_dir=directory, discovery=[], bootstrap_timeout=0)
        alone.ask(f"cluster.kv.put('where', b'{directory}') and None")
        alone.end()
    nodes = [processes.begin(data_dir=directory, expect=2) for directory in directories]
    reason = "only 1 of 2 expected members. Another cluster of this name has data too"
    wait_until(lambda: all(reason in node.errors for node in nodes), "both log why they wait")

    status = tauraft(processes, "status", directory="d0")
    assert reason in status["warnings"][0]
    doctor = processes.tauraft("d0", "doctor")
    assert any(reason in one["text"] and one["is_urgent"] for one in json.loads(doctor.stdout)["findings"])
    backup = str(processes.directory / "backup.tar")
    assert reason in tauraft(processes, "--timeout", "2", "backup", backup, directory="d1")
    assert tauraft(processes, "--stale", "backup", backup, directory="d1")["bytes"]

    assert tauraft(processes, "heal", "--keep", status["cluster_id"], directory="d1")["kept"] == status["cluster_id"]
    for node in nodes:
        node.answer()
        assert node.ask("cluster.kv.get('where').value.decode()") == directories[0]
