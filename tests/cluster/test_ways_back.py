"""Tests disaster recovery through the command line: restoring a backup, and recovering from a lost majority."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from tests.cluster.command_line import NAMESPACE, tauraft
from tests.cluster.harness import Processes, Worker, WorkerError
from tests.polling import wait_until

pytestmark = pytest.mark.slow

TALLY = ["tests.simulator.chaos.tally:Tally"]
ADD = "cluster.submit(__import__('tests.simulator.chaos.tally', fromlist=['Add']).Add('a', 1))"


def fill(node: Worker) -> None:
    """Write keys and queue items, and take a lock and a claim that are still held when the backup is made."""
    for expression in (
        "cluster.kv.put('kept', b'1') and None",
        "cluster.kv.put('short-lived', b'1', ttl=3600) and None",
        "kept.update(lock=cluster.lock('nightly').acquire())",
        "[cluster.queue('mail').put(f'{n}'.encode()) for n in range(3)] and None",
        "kept.update(item=cluster.queue('mail').claim())",
    ):
        node.ask(expression)


def test_a_backup_made_under_load_is_restored_as_a_new_cluster(processes: Processes) -> None:
    nodes = processes.nodes(3, expect=3)
    fill(nodes[0])
    token = nodes[0].ask("kept['lock'].token")
    nodes[1].ask("kept.update(writes=Writes(cluster, 'w'))")
    before = wait_until(lambda: nodes[1].ask("kept['writes'].acknowledged[:]"), "some writes are acknowledged")
    backup = processes.directory / "app.tar"
    assert tauraft(processes, "backup", f"file://{backup}", directory="d2")["bytes"] == backup.stat().st_size
    written = nodes[1].ask("kept['writes'].end()")
    assert not written["errors"]
    for node in nodes:
        node.kill()

    told = tauraft(processes, "restore", f"file://{backup}", "--hold-off", "0", directory="new")
    restored = processes.node(data_dir=str(processes.directory / "new"))
    keys = set(restored.ask("[entry.key for entry in cluster.kv.items('w/')]"))
    assert set(before) <= keys <= set(written["keys"])
    assert restored.ask("cluster.kv.get('short-lived').expires_in") > 3_000
    # The holders were clients of the old cluster, so their locks and claims are released. New tokens are higher.
    assert restored.ask("cluster.lock('nightly').acquire(timeout=0).token") > max(token, 1 << 40)
    assert sorted(restored.ask("[cluster.queue('mail').claim().body.decode() for _ in range(3)]")) == ["0", "1", "2"]
    assert restored.ask("cluster.status().cluster_id") == told["cluster_id"]
    joined = processes.node(data_dir=str(processes.directory / "other"), peers=restored.ask("list(cluster.addresses)"))
    assert joined.ask("cluster.kv.get('kept').value.decode()") == "1"


def test_a_restored_copy_waits_for_its_running_original_until_heal_keeps_one(processes: Processes) -> None:
    original = processes.node(data_dir=str(processes.directory / "d0"), expect=1, plugins=TALLY)
    fill(original)
    assert original.ask(ADD) == 1
    backup, peers = str(processes.directory / "app.tar"), original.ask("list(cluster.addresses)")
    tauraft(processes, "backup", backup, directory="d0")
    assert original.ask(ADD) == 2
    tauraft(processes, "restore", backup, "--hold-off", "0", directory="copy")
    copy = processes.begin(data_dir=str(processes.directory / "copy"), peers=peers, plugins=TALLY)
    wait_until(lambda: "was restored or recovered, but" in copy.errors, "the copy logs why it waits")
    doctor = processes.tauraft("copy", "doctor")
    assert doctor.returncode == 1 and "was restored or recovered, but" in doctor.stdout
    tauraft(processes, "heal", "--keep", original.ask("cluster.status().cluster_id"), directory="copy")
    wait_until(lambda: original.ask("len(cluster.members())") == 2, "the copy has joined")
    # The copy has had no session, so there is no hold-off.
    assert original.ask("cluster.lock('other').acquire(timeout=0).token") > 0
    assert original.ask(ADD) == 3, "the plugin has the rows of the chosen cluster"


def test_a_plugin_is_retired_while_its_cluster_works_and_members_start_without_it(processes: Processes) -> None:
    nodes = processes.nodes(3, expect=3, plugins=TALLY)
    nodes[0].ask("cluster.kv.put('kept', b'1') and None")
    assert nodes[0].ask(ADD) == 1
    assert "pass --backup FILE" in tauraft(processes, "retire-plugin", "simulator.tally", directory="d0")
    backup = processes.directory / "before.tar"
    done = tauraft(processes, "retire-plugin", "simulator.tally", "--backup", str(backup), directory="d0")
    assert done == {"retired": "simulator.tally", "backup": str(backup), "away": []} and backup.stat().st_size
    with pytest.raises(WorkerError, match="no such plugin is active"):
        nodes[1].ask(ADD)
    for place, node in enumerate(nodes):
        node.kill()
        nodes[place] = processes.node(data_dir=node.begun["data_dir"], expect=3)
        assert nodes[place].ask("cluster.kv.get('kept').value.decode()") == "1"


def test_recover_without_a_missing_plugin_lets_the_node_start_again(processes: Processes) -> None:
    data_dir = str(processes.directory / "d0")
    node = processes.node(data_dir=data_dir, plugins=TALLY)
    assert [node.ask(ADD) for _ in range(2)] == [1, 2]
    node.ask("cluster.snapshot()")
    assert node.ask(ADD) == 3
    node.ask("cluster.kv.put('kept', b'1') and None")
    node.kill()
    command = "tauraft recover --without simulator.tally"
    with pytest.raises(WorkerError, match=f"lacks.*`{command}`"):
        processes.node(data_dir=data_dir)
    told = tauraft(processes, *command.split()[1:], "--yes", directory="d0")
    assert (told["not_run"], told["warnings"]) == (0, []) and Path(told["old_data"]).is_dir()
    again = processes.node(data_dir=data_dir)
    assert again.ask("cluster.kv.get('kept').value.decode()") == "1"
    again.kill()
    with_it = processes.node(data_dir=data_dir, plugins=TALLY)
    assert with_it.ask(ADD) == 1, "it begins anew"


def test_restore_and_recover_keep_the_rows_of_a_plugin_that_they_lack(processes: Processes) -> None:
    """Neither command needs the plugins that the program passes as ``plugins``.

    The plugin's rows are restored anyway, and the plugin is notified that the old sessions have ended.
    """
    node = processes.node(data_dir=str(processes.directory / "d0"), plugins=TALLY)
    assert [node.ask(ADD) for _ in range(2)] == [1, 2]
    backup = str(processes.directory / "app.tar")
    tauraft(processes, "backup", backup, directory="d0")
    assert node.ask(ADD) == 3
    node.kill()
    tauraft(processes, "restore", backup, directory="new")
    again = processes.node(data_dir=str(processes.directory / "new"), plugins=TALLY)
    assert again.ask(ADD) == 3
    assert not [text for text in again.ask("cluster.status().warnings") if "suspended" in text]
    again.kill()  # the recovered node would wait for this rival

    assert tauraft(processes, "recover", "--yes", directory="d0")["warnings"] == []
    assert processes.again(node).ask(ADD) == 4


def test_recover_makes_one_survivor_a_new_cluster_that_others_can_join(processes: Processes) -> None:
    nodes = processes.nodes(3, expect=3)
    fill(nodes[0])
    assert "the cluster has a leader" in tauraft(processes, "recover", "--dry-run", directory="d0")
    assert "stop it first" in tauraft(processes, "recover", "--without", "acme.halls", directory="d0")
    for node in nodes:
        node.kill()
    found = tauraft(processes, "recover", "--dry-run", directory="d0")
    assert len(found["members"]) == 3 and found["entry"] > 5 and found["is_whole"]
    assert "pass --yes" in tauraft(processes, "recover", directory="d0")
    done = tauraft(processes, "recover", "--yes", "--hold-off", "0.5", directory="d0")
    assert Path(done["old_data"]).is_dir() and done["hold_off_s"] == 0.5
    survivor = processes.again(nodes[0])
    assert survivor.ask("cluster.kv.get('kept').value.decode()") == "1"
    assert survivor.ask("cluster.lock('nightly').acquire().token") > 1 << 40
    assert survivor.ask("len(cluster.members())") == 1

    # A returning host still has the old cluster's data. It can join once that data has been set aside.
    aside = tauraft(processes, "set-aside", directory="d1")["old_data"]
    assert Path(aside).is_dir()
    back = processes.again(nodes[1])
    assert back.ask("cluster.kv.get('kept').value.decode()") == "1"
    assert survivor.ask("len(cluster.members())") == 2


def test_a_recovery_that_is_killed_at_any_moment_loses_nothing(processes: Processes) -> None:
    node = processes.node(data_dir=str(processes.directory / "d0"))
    node.ask("[cluster.kv.put(f'{n}', bytes(1000)) for n in range(300)] and None")
    node.kill()
    command = ["-m", "tauraft", "-n", NAMESPACE, "--data-dir", str(processes.directory / "d0"), "recover", "--yes"]
    began = time.monotonic()
    assert processes.start(command).process.wait(60) == 0
    whole_s = time.monotonic() - began
    for part in (0.6, 0.75, 0.9):  # an earlier kill would only interrupt Python's imports
        killed = processes.start(command)
        time.sleep(whole_s * part)
        killed.kill()
    again = processes.again(node)
    assert again.ask("len(list(cluster.kv.items()))") == 300


def test_a_refused_restore_or_recover_changes_nothing(processes: Processes) -> None:
    node = processes.node(data_dir=str(processes.directory / "d0"))
    node.ask("cluster.kv.put('kept', b'1') and None")
    backup = str(processes.directory / "app.tar")
    tauraft(processes, "backup", backup, directory="d0")
    assert "stop it first" in tauraft(processes, "restore", backup, directory="d0")
    node.kill()
    assert "set-aside" in tauraft(processes, "restore", backup, directory="d0")
    assert "cannot be read" in tauraft(processes, "restore", f"{backup}.gone", directory="new")
    assert "has no member" in tauraft(processes, "recover", "--dry-run", directory="new")
    assert tauraft(processes, "set-aside", directory="new")["old_data"] == ""
    assert not list(processes.directory.glob("new/raft-*"))
    assert processes.again(node).ask("cluster.kv.get('kept').value.decode()") == "1"
