"""Automatic backups and restores of real nodes, with a local directory as the storage."""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner, Result

import tauraft
from tauraft.cli.main import root
from tauraft.errors import DataDirectoryError, NoLeader
from tauraft.formation import NotLeader
from tauraft.node import participant
from tauraft.node.backups import restorer, resuming, writer
from tauraft.node.backups.catalog import MOVE_MARK_PREFIX, SIGN_FILE, Sign
from tauraft.node.joining.joins import Joins
from tauraft.storage.segment_log import SegmentLog
from tests.cluster.nodes import NAMESPACE, Nodes
from tests.polling import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def url(tmp_path: Path) -> Path:
    (tmp_path / "backups").mkdir()
    return tmp_path / "backups"


def value(cluster: tauraft.Cluster) -> bytes | None:
    entry = cluster.kv.get("key")
    return None if entry is None else entry.value


def leave_a_backup(nodes: Nodes, url: Path, content: bytes = b"old") -> None:
    with nodes.make("old", backup_url=url) as cluster:
        cluster.kv.put("key", content)


def close_at_once(clusters: Sequence[tauraft.Cluster]) -> None:
    with ThreadPoolExecutor(len(clusters)) as threads:
        list(threads.map(tauraft.Cluster.close, clusters))


@pytest.mark.parametrize("expect", [3, None])
def test_new_nodes_restore_everything_after_all_members_have_left(
    nodes: Nodes, url: Path, expect: int | None, caplog: pytest.LogCaptureFixture
) -> None:
    options: dict[str, Any] = {"backup_url": url, "expect": expect, "on_close": "leave"}
    old = nodes.voters("a", "b", "c", **options)
    old[1].kv.put("key", b"last")
    before = old[0].status()
    close_at_once(old)
    new = nodes.start("d", "e", "f", "g", patience_s=25, **options)  # less than the wait for an unmarked cluster
    assert [value(cluster) for cluster in new] == [b"last"] * 4
    assert len({cluster.status().cluster_id for cluster in new} - {before.cluster_id}) == 1
    assert new[0].status().revision > before.revision
    assert caplog.text.count("restored the backup") == 1 and "stopped gracefully" in caplog.text
    wait_until(lambda: any(one.status().backup_age_s is not None for one in new), "the new cluster has a backup")


def test_a_node_that_met_the_last_member_restores_once_that_member_has_stopped(
    nodes: Nodes, url: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[object] = []

    async def admit_nobody(joins: object, request: object) -> NotLeader:
        requests.append(request)
        return NotLeader(None)

    monkeypatch.setattr(Joins, "join", admit_nobody)
    (old,) = nodes.start("old", backup_url=url, on_close="leave")
    old.kv.put("key", b"last")
    with ThreadPoolExecutor(1) as threads:
        starting = threads.submit(nodes.start, "new", backup_url=url, patience_s=28)
        wait_until(lambda: requests, "the new node has met the old one")
        old.close()
        assert [value(cluster) for cluster in starting.result()] == [b"last"]


def test_a_node_with_data_does_not_restore(nodes: Nodes, url: Path) -> None:
    with nodes.make("own") as cluster:
        cluster.kv.put("key", b"own")
    leave_a_backup(nodes, url)
    with nodes.make("own", backup_url=url) as cluster:
        assert value(cluster) == b"own"


def test_a_node_that_has_a_log_but_no_member_record_does_not_restore(nodes: Nodes, url: Path) -> None:
    with nodes.make("own") as cluster:
        cluster.kv.put("key", b"own")
    leave_a_backup(nodes, url)
    (nodes.directory / "own" / "raft-test" / "member").unlink()
    with nodes.make("own", backup_url=url) as cluster:
        assert value(cluster) == b"own"


@pytest.mark.parametrize(
    ("owner", "step"), [(restorer.Restorer, "restore"), (SegmentLog, "reset_at"), (participant, "save_member")]
)
def test_a_restore_that_is_interrupted_continues_at_the_next_start(
    nodes: Nodes, url: Path, monkeypatch: pytest.MonkeyPatch, owner: object, step: str
) -> None:
    def crash(*arguments: object, **options: object) -> None:
        raise OSError("the process dies here")

    leave_a_backup(nodes, url)
    with monkeypatch.context() as patched:
        patched.setattr(owner, step, crash)
        with pytest.raises(DataDirectoryError, match="dies here"):
            nodes.make("new", backup_url=url).start(timeout=25)
    assert value(nodes.make("new", backup_url=url).start(timeout=25)) == b"old"


def test_a_missing_backup_directory_does_not_count_as_empty(nodes: Nodes, url: Path) -> None:
    leave_a_backup(nodes, url)
    away = url.rename(url.with_name("away"))
    with pytest.raises(NoLeader):
        nodes.make("new", backup_url=url, force_bootstrap=True).start(timeout=1)
    away.rename(url)
    assert value(nodes.make("new", backup_url=url, force_bootstrap=True).start(timeout=25)) == b"old"


@pytest.mark.parametrize("is_at_once", [True, False])
def test_the_last_process_of_the_last_member_writes_the_final_backup(nodes: Nodes, url: Path, is_at_once: bool) -> None:
    holder, standby = (nodes.make("a", backup_url=url, on_close="leave").start(timeout=25) for _ in range(2))
    if not is_at_once:
        holder.close()
        standby.kv.put("key", b"earlier")
    standby.kv.put("key", b"last")
    close_at_once([holder, standby])
    assert value(nodes.make("new", backup_url=url).start(timeout=25)) == b"last"


def test_the_namespaces_of_a_node_are_restored_separately(nodes: Nodes, url: Path) -> None:
    def each_namespace(work: Callable[[tauraft.Cluster], object]) -> list[object]:
        with tauraft.Node(data_dir=nodes.directory / "node", preset="local", backup_url=url) as node:
            return [work(node.cluster(name).start(timeout=25)) for name in (NAMESPACE, f"{NAMESPACE}/b")]

    each_namespace(lambda cluster: cluster.kv.put("key", cluster.namespace.encode()))
    shutil.rmtree(nodes.directory / "node")
    assert each_namespace(value) == [b"/raft/test", b"/raft/test/b"]


def test_a_namespace_that_is_opened_for_a_standby_uses_its_backup_url(nodes: Nodes, url: Path) -> None:
    leave_a_backup(nodes, url)
    nodes.make("new", "/raft/another").start(timeout=25)
    assert value(nodes.make("new", backup_url=url).start(timeout=25)) == b"old"


def test_a_namespace_that_is_opened_for_a_disposable_standby_gives_way_to_its_successor(
    nodes: Nodes, url: Path
) -> None:
    leave_a_backup(nodes, url)
    with nodes.make("new", backup_url=url) as successor:
        successor.kv.put("key", b"new")
    with nodes.make("old", "/raft/another"), nodes.make("old", backup_url=url, disposable=True, expect=1) as standby:
        assert value(standby) == b"new"
        standby.kv.put("key", b"last")
    assert value(nodes.make("next", backup_url=url).start(timeout=25)) == b"last"


def test_an_older_backup_that_is_restored_by_hand_becomes_the_newest(nodes: Nodes, url: Path) -> None:
    leave_a_backup(nodes, url, b"good")
    good = max(url.glob("*/*.tar"))
    leave_a_backup(nodes, url, b"mistake")
    result = CliRunner().invoke(root, ["--data-dir", str(nodes.directory / "by-hand"), "restore", str(good)])
    assert result.exit_code == 0, result.output
    nodes.make("by-hand", backup_url=url).start(timeout=25).close()
    assert value(nodes.make("new", backup_url=url).start(timeout=25)) == b"good"


@pytest.mark.soak
@pytest.mark.parametrize(("command", "is_kept"), [("recover", False), ("restore", False), ("restore", True)])
def test_a_cluster_that_is_made_by_hand_keeps_the_last_backup_only_if_it_lacks_its_writes(
    nodes: Nodes, url: Path, command: str, is_kept: bool
) -> None:
    leave_a_backup(nodes, url, b"first")
    first = max(url.glob("*/*.tar"))
    leave_a_backup(nodes, url, b"last")
    last = max(url.glob("*/*.tar"))
    disk, argument = ("old", "--yes") if command == "recover" else ("new", str(first if is_kept else last))
    result = CliRunner().invoke(root, ["-n", NAMESPACE, "--data-dir", str(nodes.directory / disk), command, argument])
    assert result.exit_code == 0, result.output
    nodes.make(disk, backup_url=url, backup_keep=1).start(timeout=90)
    wait_until(lambda: not first.exists(), "the backups are pruned, from the newest to the oldest")
    assert last.exists() == is_kept


def test_a_restore_that_was_inspected_without_the_folder_still_claims_it(nodes: Nodes, url: Path) -> None:
    leave_a_backup(nodes, url, b"good")
    arguments = ["--data-dir", str(nodes.directory / "copy"), "restore", str(max(url.glob("*/*.tar")))]
    leave_a_backup(nodes, url, b"mistake")
    assert CliRunner().invoke(root, arguments).exit_code == 0
    nodes.make("copy").start(timeout=90).close()
    nodes.make("copy", backup_url=url).start(timeout=90).close()
    assert value(nodes.make("new", backup_url=url).start(timeout=90)) == b"good"


def test_a_copy_that_has_run_elsewhere_replaces_later_writes_only_on_command(
    nodes: Nodes, url: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run(*words: str) -> Result:
        return CliRunner().invoke(root, ["-n", NAMESPACE, "--data-dir", str(nodes.directory / "copy"), *words])

    monkeypatch.setattr(resuming, "SEARCH_S", 0.01)
    leave_a_backup(nodes, url)
    assert run("restore", str(max(url.glob("*/*.tar")))).exit_code == 0
    nodes.make("copy").start(timeout=90).close()
    second = int(time.time())
    wait_until(lambda: int(time.time()) > second, "a new backup would have a later date")
    leave_a_backup(nodes, url, b"later")
    later = max(url.glob("*/*.tar"))
    assert f"displaces: {later.name.split('-')[3]}" in run("claim-backups", str(url), "--dry-run").output
    assert "pass --yes" in run("claim-backups", str(url)).output
    assert "one of these" in run("claim-backups", str(url), "--cluster", "typo", "--yes").output
    with pytest.raises(DataDirectoryError, match="has written a backup"):
        nodes.make("copy", backup_url=url).start(timeout=90)
    assert run("claim-backups", str(url), "--yes").exit_code == 0
    nodes.make("copy", backup_url=url, backup_keep=1).start(timeout=90).close()
    assert value(nodes.make("new", backup_url=url).start(timeout=90)) == b"old" and later.exists()


def test_a_founder_that_loses_the_claim_joins_the_winner(
    nodes: Nodes, url: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    winner = nodes.make("winner", backup_url=url, force_bootstrap=True)
    claim = restorer.Restorer._claim

    async def claim_just_after_the_winner(*arguments: Any) -> bool:
        monkeypatch.setattr(restorer.Restorer, "_claim", claim)
        await trio.to_thread.run_sync(lambda: winner.start(timeout=25))
        return await claim(*arguments)

    monkeypatch.setattr(restorer.Restorer, "_claim", claim_just_after_the_winner)
    loser = nodes.make("loser", backup_url=url, expect=1).start(timeout=25)
    assert loser.status().cluster_id == winner.status().cluster_id


def test_a_superseded_member_with_a_lasting_disk_starts_only_after_a_recovery(nodes: Nodes, url: Path) -> None:
    leave_a_backup(nodes, url)
    with nodes.make("new", backup_url=url) as cluster:
        cluster.kv.put("key", b"new")
    with pytest.raises(DataDirectoryError, match=r"has replaced it.*\n.*only a drill.*claim-backups.*\n.*set-aside"):
        nodes.make("old", backup_url=url).start(timeout=25)
    result = run_on(nodes, "old", "recover", "--yes", "--ignore-backups")
    assert result.exit_code == 0, result.output
    nodes.make("old", backup_url=url).start(timeout=25).close()
    assert value(nodes.make("third", backup_url=url).start(timeout=25)) == b"old"


def run_on(nodes: Nodes, name: str, *words: str, **variables: str) -> Result:
    return CliRunner().invoke(root, ["-n", NAMESPACE, "--data-dir", str(nodes.directory / name), *words], env=variables)


@pytest.mark.parametrize("recoveries", [1, 2])
def test_a_recovered_copy_does_not_start_while_or_after_its_original_signs_the_folder(
    nodes: Nodes, url: Path, monkeypatch: pytest.MonkeyPatch, recoveries: int
) -> None:
    monkeypatch.setattr(writer, "SIGN_EVERY_S", 0.3)
    monkeypatch.setattr(resuming, "SEARCH_S", 0.01)
    leave_a_backup(nodes, url)
    shutil.copytree(nodes.directory / "old", nodes.directory / "copy")
    for _ in range(recoveries):
        assert run_on(nodes, "copy", "recover", "--yes", "--ignore-backups").exit_code == 0
    with nodes.make("old", backup_url=url), pytest.raises(DataDirectoryError, match="the old cluster still writes"):
        nodes.make("copy", backup_url=url).start(timeout=25)
    with pytest.raises(DataDirectoryError, match="has seen the old cluster running"):
        nodes.make("copy", backup_url=url).start(timeout=25)
    assert run_on(nodes, "copy", "claim-backups", str(url), "--yes").exit_code == 0
    assert value(nodes.make("copy", backup_url=url).start(timeout=25)) == b"old"


def test_a_recovered_member_that_lacks_writes_of_a_backup_starts_only_on_request(
    nodes: Nodes, url: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(resuming, "SEARCH_S", 0.01)
    leave_a_backup(nodes, url)
    shutil.copytree(nodes.directory / "old", nodes.directory / "copy")
    leave_a_backup(nodes, url, b"later")
    for _ in range(2):
        assert run_on(nodes, "copy", "recover", "--yes").exit_code == 0
        with pytest.raises(DataDirectoryError, match="has writes that its log lacked"):
            nodes.make("copy", backup_url=url).start(timeout=25)
    assert run_on(nodes, "copy", "recover", "--yes", "--ignore-backups").exit_code == 0
    assert value(nodes.make("copy", backup_url=url).start(timeout=25)) == b"old"


def test_recover_needs_no_key_file(nodes: Nodes, url: Path) -> None:
    leave_a_backup(nodes, url)
    missing = str(nodes.directory / "missing.key")
    result = run_on(nodes, "old", "--key-file", missing, "recover", "--yes", TAURAFT_BACKUP_URL=str(url))
    assert result.exit_code == 0, result.exception


def test_production_takes_the_folder_back_from_a_drill_as_its_refusal_advises(nodes: Nodes, url: Path) -> None:
    leave_a_backup(nodes, url)
    shutil.copytree(nodes.directory / "old", nodes.directory / "copy")
    assert run_on(nodes, "copy", "recover", "--yes").exit_code == 0
    with nodes.make("copy", backup_url=url) as drill:
        drill.kv.put("key", b"drill")
    with pytest.raises(DataDirectoryError, match="only a drill"):
        nodes.make("old", backup_url=url).start(timeout=25)
    assert run_on(nodes, "old", "claim-backups", str(url), "--yes").exit_code == 0
    nodes.make("old", backup_url=url).start(timeout=25).close()
    assert value(nodes.make("new", backup_url=url).start(timeout=90)) == b"old"


def test_a_standby_of_a_disposable_member_takes_over_during_an_outage(nodes: Nodes, url: Path) -> None:
    holder, standby = (nodes.make("a", backup_url=url, disposable=True, expect=1).start(timeout=25) for _ in range(2))
    standby.kv.put("key", b"kept")
    away = url.rename(url.with_name("away"))
    holder.close()
    assert value(standby) == b"kept"
    away.rename(url)


@pytest.mark.parametrize("on_close", ["stay", "leave"])
def test_a_rolling_restart_or_replacement_moves_the_backups_to_an_empty_folder(
    nodes: Nodes, url: Path, on_close: str
) -> None:
    """These are the first steps of "Moving to another bucket" in docs/reference/backup-folder.md."""
    options: dict[str, Any] = {"backup_interval": 1, "on_close": on_close, "disposable": on_close == "leave"}
    members = nodes.voters("a", "b", "c", backup_url=url, expect=3, **options)[::-1]  # the leader moves last
    members[0].kv.put("key", b"kept")
    (new := url.with_name("new")).mkdir()
    for place, member in enumerate(members):
        member.close()
        name = f"{member.options.label}{'-new' * (on_close == 'leave')}"
        (moved,) = nodes.start(name, backup_url=new, expect=3, **options)
        members[place] = moved
        wait_until(lambda moved=moved: moved.status().failures_tolerated == 1, "the member votes")

    def is_backed_up(member: tauraft.Cluster) -> bool:
        status = member.status()
        return status.backup_age_s is not None and not any(str(new) in warning for warning in status.warnings)

    wait_until(lambda: all(map(is_backed_up, members)), "each member shows a backup, and no warning about it")
    assert all(value(member) == b"kept" for member in members)
    assert run_on(nodes, "restored", "restore", str(max(new.glob("*/*.tar")))).exit_code == 0
    close_at_once(members)
    assert value(nodes.make("restored", discovery=[]).start(timeout=25)) == b"kept"


def claim_marks_a_move(nodes: Nodes, url: Path, *words: str) -> bool:
    target = ["-n", NAMESPACE, "--data-dir", str(nodes.directory / "old")]
    result = CliRunner().invoke(root, [*target, "claim-backups", str(url), "--yes", *words])
    assert result.exit_code == 0, result.output
    return any(url.glob(f"*/{MOVE_MARK_PREFIX}*"))


def test_a_claim_marks_a_move_only_if_a_running_cluster_has_signed_elsewhere(nodes: Nodes, url: Path) -> None:
    nodes.make("old", backup_url=url, expect=1).start(timeout=90).close()
    assert not claim_marks_a_move(nodes, shutil.copytree(url, url.with_name("stopped")))
    [file] = url.glob(f"*/{SIGN_FILE}")
    sign = replace(Sign.decode(file.read_bytes()), is_stopped=False)
    for place in "", sign.place:  # tauraft 0.6.0 writes none
        file.write_bytes(replace(sign, place=place).encode())
        assert not claim_marks_a_move(nodes, url)
    assert claim_marks_a_move(nodes, shutil.copytree(url, url.with_name("copy")))
    assert claim_marks_a_move(nodes, shutil.copytree(url, url.with_name("remote")), "--cluster", sign.cluster_id)
