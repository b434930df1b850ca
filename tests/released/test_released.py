"""Tests that the current code opens the data of each release without losing anything.

``make.py`` recorded the data directories, three members for each release.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tauraft.node.first_release import ARCHIVE
from tauraft.server.state_machine.levels import NEWEST
from tests.archives import extract
from tests.cluster.harness import ROOT, Processes, Worker, WorkerError
from tests.polling import wait_until
from tests.released import level_8_content
from tests.released.level_4_content import ARTICLES, CRONTAB, JOBS, RUNS
from tests.released.releases import DATA_IN_SOAK, LEVELS, RELEASES
from tools.quick_python import run

HERE = Path(__file__).parent
KEPT, OTHER = "/raft/kept", "/raft/Other_1"
NO_WAIT = "--hold-off", "0"  # the programs of the recorded clusters have ended
WHAT_IS_MISSING = "__import__('tests.released.content', fromlist=['']).what_is_missing(cluster)"
WRONG_ORDERS = "__import__('tests.released.content', fromlist=['']).wrong_orders(cluster, {!r})"
LEVEL_4 = "__import__('tests.released.level_4_content', fromlist=[''])"
LEVEL_5 = LEVEL_4.replace("level_4", "level_5")
LEVEL_6 = LEVEL_4.replace("level_4", "level_6")
LEVEL_8 = LEVEL_4.replace("level_4", "level_8")
Opened = Callable[[str], tuple[Processes, list[Worker]]]


def what_is_missing(release: str) -> str:
    """Return the expression that compares a cluster's data with what ``content.py`` has written for ``release``."""
    jobs = [*(JOBS if LEVELS[release] >= 4 else ()), *(level_8_content.JOBS if LEVELS[release] >= 8 else ())]
    return WHAT_IS_MISSING.replace("(cluster)", f"(cluster, {jobs})")


def in_its_tier(release: str, *marks: pytest.MarkDecorator) -> Any:
    return pytest.param(release, marks=pytest.mark.soak if release in DATA_IN_SOAK else marks)


from_level_4 = pytest.mark.parametrize("release", [in_its_tier(one) for one in RELEASES if LEVELS[one] >= 4])


@pytest.fixture
def processes(tmp_path: Path) -> Iterator[Processes]:
    started = with_counter(tmp_path)
    yield started
    started.end()


@pytest.fixture(scope="module")
def opened(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Opened]:
    """Provide a function that starts the three members of a release once, for all tests that only add to their data."""

    @cache
    def start(release: str) -> tuple[Processes, list[Worker]]:
        processes = with_counter(tmp_path_factory.mktemp(release))
        stack.callback(processes.end)
        unpack(release, processes.directory)
        install_plugins(processes, release)
        members = [begin(processes, number) for number in range(3)]
        for member in members:
            member.answer(60)
        return processes, members

    with ExitStack() as stack:
        yield start


def with_counter(directory: Path) -> Processes:
    """Return processes in which the plugin that the recorded clusters ran is installed as a third-party package."""
    started = Processes(directory)
    installed = directory / "site" / "acme_counter-1.dist-info"
    installed.mkdir(parents=True)
    (installed / "METADATA").write_text("Metadata-Version: 2.1\nName: acme-counter\nVersion: 1\n")
    (installed / "entry_points.txt").write_text("[tauraft]\nacme_counter = acme_counter.fsm\n")
    paths = [started.environment["PYTHONPATH"], str(installed.parent), str(ROOT / "examples/acme_counter/v1/src")]
    started.environment["PYTHONPATH"] = ":".join(paths)
    return started


def unpack(commit: str, directory: Path) -> None:
    extract(HERE / f"{commit}.tar.gz", directory)


def tauraft(processes: Processes, number: int, *words: str, namespace: str = KEPT) -> Any:
    """Run a command with ``--json``, and return its parsed output, or its error message if it fails."""
    target = ["-n", namespace, "--data-dir", str(processes.directory / f"d{number}")]
    command = [sys.executable, "-m", "tauraft", "--json", *target, *words]
    done = run(command, env=processes.environment, text=True, timeout=100)
    return (
        json.loads(done.stdout) if not done.returncode else json.loads(done.stderr.splitlines()[-1])["error"]["message"]
    )


def begin(processes: Processes, number: int, namespace: str = KEPT) -> Worker:
    return processes.begin(namespace, data_dir=str(processes.directory / f"d{number}"))


def content_of(folder: Path) -> dict[str, str]:
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {str(path.relative_to(folder)): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def install_plugins(processes: Processes, release: str) -> None:
    with open(processes.directory / "site" / "acme_counter-1.dist-info" / "entry_points.txt", "a") as entry_points:
        for name, level in (("acme_orders", 2), ("acme_stock", 4), ("acme_seats", 5), ("acme_parcels", 8)):
            if LEVELS[release] >= level:
                entry_points.write(f"{name} = tests.released.{name}\n")


@pytest.mark.alone
@pytest.mark.parametrize("release", [*(in_its_tier(one, pytest.mark.slow) for one in RELEASES[1:-1]), RELEASES[-1]])
def test_three_members_start_from_a_releases_data_directories_with_all_data(opened: Opened, release: str) -> None:
    _, members = opened(release)
    has_orders = release != "26de0d3"
    for member in members:
        assert member.ask(what_is_missing(release)) == []
        assert member.ask("len(cluster.members())") == 3
        if LEVELS[release] >= 5:
            member.ask(f"{LEVEL_5}.check(cluster)")
        if LEVELS[release] >= 6:
            member.ask(f"{LEVEL_6}.check(cluster)")
            assert member.ask(f"{LEVEL_6}.processes_with_deadlines(cluster)") == ["snapshot", "log"]
        if LEVELS[release] >= 8:
            member.ask(f"{LEVEL_8}.check(cluster)")
    wait_until(lambda: members[0].ask("cluster.status().level") == NEWEST, "the cluster reaches the newest level")
    if has_orders:
        for member in members:
            assert [member.ask(WRONG_ORDERS.format(where)) for where in ("snapshot", "log")] == [[], []]
        assert members[0].ask("cluster.sql('SELECT count(*) FROM acme_orders_orders')[0][0]") == 8
    token = int(members[0].ask("cluster.kv.get('token').value.decode()"))
    assert members[1].ask("cluster.lock('another').acquire().token") > token
    if LEVELS[release] >= 5:
        assert members[0].ask(f"{LEVEL_5}.close_sessions(cluster)") == [None, None]
    if LEVELS[release] >= 8:
        members[0].ask(f"{LEVEL_8}.lose_the_parcels(cluster)")


@pytest.mark.slow
@pytest.mark.parametrize("down", [0, pytest.param(1, marks=pytest.mark.soak), pytest.param(2, marks=pytest.mark.soak)])
def test_two_members_of_level_7_serve_all_data_while_the_third_stays_down(processes: Processes, down: int) -> None:
    """The last member was killed before the last write, and the other two after it."""
    release = "762457d"
    unpack(release, processes.directory)
    install_plugins(processes, release)
    members = [begin(processes, number) for number in range(3) if number != down]
    for member in members:
        member.answer(120)
        assert member.ask(what_is_missing(release)) == []
        assert member.ask("cluster.status().level") == NEWEST
    (late := begin(processes, down)).answer(120)
    assert late.ask(what_is_missing(release)) == []


@pytest.mark.alone
@pytest.mark.parametrize("release", [*(in_its_tier(one, pytest.mark.slow) for one in RELEASES[1:])])
def test_every_member_shows_each_change_that_a_release_has_recorded(
    opened: Opened, release: str, tmp_path: Path
) -> None:
    unpack(release, tmp_path)
    files = tmp_path.glob("d?/raft-kept/projection/*.tsv")
    lines = (line.split(b"\t") for file in files for line in file.read_bytes().splitlines())
    recorded = {(int(one[0]), one[2].decode(), one[3]) for one in lines if not one[2].startswith(b"#")}
    assert recorded
    query = f"SELECT revision, view FROM history WHERE revision <= {max(recorded)[0]} ORDER BY ALL"
    for member in opened(release)[1]:
        assert member.ask(f"cluster.sql({query!r}, timeout=60).rows") == sorted([*one[:2]] for one in recorded)


# The replay needs every plugin, because a migration names its trial by revision.
READ_MIGRATIONS = """
import json, sys, trio
from tauraft.config import cluster_options
from tauraft.node.new_cluster import read_disk
from tauraft.node.stopped_node import stopped_node

for directory in sys.argv[1:]:
    options = cluster_options("/raft/kept", {"data_dir": directory})
    with stopped_node(options) as node:
        row = trio.run(read_disk, node, options).machine.system.migrations["acme.stock"]
    print(json.dumps([row.postponed, row.done, row.total]))
"""


@pytest.mark.slow
@from_level_4
def test_a_plugins_migration_is_under_way_in_the_recorded_data(processes: Processes, release: str) -> None:
    """If this fails for a new recording, the members were killed too late. Record the directories again."""
    unpack(release, processes.directory)
    install_plugins(processes, release)
    command = [sys.executable, "-c", READ_MIGRATIONS, "d0", "d1"]
    first, second = subprocess.check_output(command, cwd=processes.directory, env=processes.environment).splitlines()
    for postponed, done, total in map(json.loads, (first, second)):
        assert postponed is None
        assert 0 < done < total == ARTICLES


@pytest.mark.alone
@from_level_4
def test_a_plugins_migration_that_a_release_began_finishes_with_all_rows(opened: Opened, release: str) -> None:
    _, members = opened(release)
    for member in members:
        assert member.ask(f"{LEVEL_4}.wrong_shelves(cluster)") == []
        assert "differ" not in member.errors


@pytest.mark.alone
@from_level_4
def test_the_stored_schedules_of_a_release_are_intact_and_fall_due(opened: Opened, release: str) -> None:
    began_s = time.time()
    _, members = opened(release)
    assert [member.ask(f"{LEVEL_4}.wrong_jobs(cluster)") for member in members] == [[], [], []]
    assert members[0].ask(f"{LEVEL_4}.next_reminder(cluster, {began_s})") == {"user": 9}


@pytest.mark.alone
@from_level_4
def test_a_crontab_continues_the_jobs_that_it_had_in_a_release(opened: Opened, release: str) -> None:
    processes, members = opened(release)
    (processes.directory / "billing").write_text(CRONTAB)
    processes.start(["-m", "tauraft", "-n", KEPT, "--data-dir", "d0", "cron", "run", "billing"])
    assert members[0].ask(f"{LEVEL_4}.run_the_crontab(cluster)") == RUNS
    assert members[0].ask(f"{LEVEL_4}.wrong_jobs(cluster)") == []


@from_level_4
def test_a_new_node_restores_all_data_from_a_releases_automatic_backups(processes: Processes, release: str) -> None:
    unpack(release, processes.directory)
    install_plugins(processes, release)
    node = processes.node(KEPT, data_dir="new", backup_url=str(processes.directory / "backups"), expect=1)
    assert node.ask(what_is_missing(release)) == []
    assert [node.ask(WRONG_ORDERS.format(where)) for where in ("snapshot", "log")] == [[], []]
    assert node.ask(f"{LEVEL_4}.wrong_jobs(cluster) + {LEVEL_4}.wrong_shelves(cluster)") == []
    assert node.ask("cluster.kv.get('goes')") is None  # its session has ended
    if LEVELS[release] >= 5:
        node.ask(f"{LEVEL_5}.check(cluster)")
    if LEVELS[release] >= 6:
        node.ask(f"{LEVEL_6}.check(cluster)")
        assert node.ask(f"{LEVEL_6}.processes_with_deadlines(cluster)") == []
    if LEVELS[release] >= 8:
        node.ask(f"{LEVEL_8}.check(cluster)")


@pytest.mark.slow
def test_data_of_the_first_release_is_migrated_by_the_command_that_the_error_names(processes: Processes) -> None:
    unpack("816798e", processes.directory)
    folder = processes.directory / "d0" / "raft-kept"
    before = content_of(folder)
    with pytest.raises(WorkerError, match=r"written by tauraft 0.1.0.*nothing in it was touched") as refused:
        begin(processes, 0).answer(60)
    command = shlex.split(refused.value.message.split("`")[1])
    assert command == ["tauraft", "-n", KEPT, "--data-dir", str(folder.parent), "migrate"]

    found = [tauraft(processes, number, "migrate", "--dry-run") for number in range(3)]
    assert found[0]["entry"] >= found[1]["entry"] > found[2]["entry"]  # the last member lacks the last write
    assert {len(one["members"]) for one in found} == {3}
    assert "pass --yes" in tauraft(processes, 0, "migrate")
    assert content_of(folder) == before
    done = tauraft(processes, 0, "migrate", "--yes", *NO_WAIT)
    assert content_of(Path(done["old_data"])) == before
    assert tauraft(processes, 0, "migrate", "--yes")["old_data"] == ""  # a second time, there is nothing to do

    first = begin(processes, 0)
    first.answer(60)
    assert first.ask(WHAT_IS_MISSING) == []
    # Everything that the old sessions held has been released, and new tokens are greater than the old ones.
    assert first.ask("cluster.lock('nightly').acquire(timeout=0).token > int(cluster.kv.get('token').value)")
    assert first.ask("cluster.semaphore('pool', 3).acquire(count=3, timeout=0) and None") is None
    assert first.ask("cluster.kv.get('goes')") is None
    assert first.ask("[cluster.queue('mail').claim().id, cluster.queue('mail').len()]") == ["m3", 2]

    assert Path(tauraft(processes, 2, "set-aside")["old_data"]).is_dir()
    joined = begin(processes, 2)
    joined.answer(60)
    assert joined.ask("cluster.kv.get('last').value.decode()") == "1"
    assert first.ask("len(cluster.members())") == 2


@pytest.mark.slow
def test_a_migration_that_is_killed_at_any_moment_can_be_run_again(processes: Processes) -> None:
    """The data directory has a second namespace that is not migrated yet. It must stay untouched."""
    unpack("816798e", processes.directory)
    other = content_of(processes.directory / "d0" / "raft-_4fther_5f1")
    target = ["-m", "tauraft", "-n", KEPT, "--data-dir", str(processes.directory / "d0")]
    began = time.monotonic()
    assert processes.start([*target, "migrate", "--dry-run"]).process.wait(100) == 0
    whole_s = time.monotonic() - began
    for part in (0.5, 0.7, 0.9, 1.0):
        killed = processes.start([*target, "migrate", "--yes", *NO_WAIT])
        time.sleep(whole_s * part)
        killed.kill()
    assert "old_data" in tauraft(processes, 0, "migrate", "--yes", *NO_WAIT)
    member = begin(processes, 0)
    member.answer(60)
    assert member.ask(WHAT_IS_MISSING) == []
    assert content_of(processes.directory / "d0" / "raft-_4fther_5f1") == other


SLOW_WITH_THE_FIRST_RELEASE = """
import fcntl, pathlib, sys, time

if sys.argv[0].endswith("replay.py"):
    here = pathlib.Path(__file__).parent
    held = open(here / "held", "w")
    fcntl.flock(held, fcntl.LOCK_EX)
    (here / "begun").touch()
    time.sleep(30)
    (here / "went on").touch()

def tauraft_fsms():
    return []
"""


@pytest.mark.slow
def test_the_old_releases_subprocess_exits_when_its_migration_is_killed(processes: Processes) -> None:
    """Otherwise the orphaned subprocess would write into the folder that the next attempt removes and fills again."""
    unpack("816798e", processes.directory)
    site = processes.directory / "site"
    (site / "slow.py").write_text(SLOW_WITH_THE_FIRST_RELEASE)
    target = ["-m", "tauraft", "-n", KEPT, "--data-dir", str(processes.directory / "d0")]
    killed = processes.start([*target, "migrate", "--yes", *NO_WAIT, "--plugin", "slow"])
    wait_until((site / "begun").exists, "the released code has not loaded the plugin")
    killed.process.kill()  # kill only the parent process, as the kernel's OOM killer would
    with open(site / "held") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
    assert not (site / "went on").exists()
    assert "old_data" in tauraft(processes, 0, "migrate", "--yes", *NO_WAIT)


@pytest.mark.slow
def test_migrate_reads_snapshots_from_a_separate_snapshot_dir(processes: Processes) -> None:
    """A node that ran with ``snapshot_dir`` has only the tail of its log in the data directory, and no snapshot."""
    unpack("816798e", processes.directory)
    folder = processes.directory / "d0" / "raft-kept"
    (snapshot,) = (folder / "snapshots").iterdir()
    code = processes.directory / "code"
    extract(ARCHIVE, code)
    compact = (
        "import sys\n"
        "from tauraft.storage.segment_log import SegmentLog\n"
        "log = SegmentLog(sys.argv[1])\n"
        "log.open()\n"
        "log.compact_prefix(int(sys.argv[2]))\n"
        "log.close()\n"
    )
    index = snapshot.name.partition("-")[0]
    subprocess.run([sys.executable, "-c", compact, folder / "log", index], cwd=code, check=True)
    found = tauraft(processes, 0, "migrate", "--dry-run")
    peer_id = next(
        one for one in found["members"] if one in (folder / "member").read_bytes()[:80].decode(errors="replace")
    )
    elsewhere = processes.directory / "elsewhere" / peer_id / "raft-kept"
    elsewhere.mkdir(parents=True)
    snapshot.rename(elsewhere / snapshot.name)
    assert "pass --snapshot-dir" in tauraft(processes, 0, "migrate", "--dry-run")
    again = tauraft(processes, 0, "migrate", "--dry-run", "--snapshot-dir", str(processes.directory / "elsewhere"))
    assert again == found


@pytest.mark.slow
@pytest.mark.dependency_internals
def test_a_plugin_whose_annotations_are_lazy_is_migrated(processes: Processes) -> None:
    """Since Python 3.14, annotations are lazy unless the module imports ``annotations`` from ``__future__``."""
    unpack("816798e", processes.directory)
    copy = shutil.copytree(
        ROOT / "examples/acme_counter/v1/src/acme_counter", processes.directory / "site/acme_counter"
    )
    (copy / "fsm.py").write_text((copy / "fsm.py").read_text().replace("from __future__ import annotations", ""))
    assert "old_data" in tauraft(processes, 0, "migrate", "--yes", *NO_WAIT)
    member = begin(processes, 0)
    member.answer(60)
    assert member.ask(WHAT_IS_MISSING) == []


@pytest.mark.slow
def test_a_migration_reports_the_commands_that_an_edited_plugin_fails(processes: Processes) -> None:
    unpack("816798e", processes.directory)
    assert tauraft(processes, 0, "migrate", "--dry-run")["warnings"] == []
    copy = shutil.copytree(
        ROOT / "examples/acme_counter/v1/src/acme_counter", processes.directory / "site/acme_counter"
    )
    (copy / "fsm.py").write_text((copy / "fsm.py").read_text().replace("command.amount", "context.added_later"))
    assert "acme.counter/Add (2 in entries" in tauraft(processes, 0, "migrate", "--yes", *NO_WAIT)["warnings"][0]


@pytest.mark.slow
def test_a_plugin_that_is_missing_is_named_and_nothing_is_changed(processes: Processes) -> None:
    unpack("816798e", processes.directory)
    before = content_of(processes.directory / "d1" / "raft-kept")
    installed = processes.directory / "site" / "acme_counter-1.dist-info" / "entry_points.txt"
    installed.write_text("")
    assert "runs acme.counter version 1" in tauraft(processes, 1, "migrate", "--yes", *NO_WAIT)
    assert content_of(processes.directory / "d1" / "raft-kept") == before
    # A plugin without an entry point can be passed by its module name.
    assert len(tauraft(processes, 1, "migrate", "--dry-run", "--plugin", "acme_counter.fsm")["members"]) == 3
    other = tauraft(processes, 1, "migrate", "--yes", *NO_WAIT, "--plugin", "acme_counter.fsm", namespace=OTHER)
    assert Path(other["old_data"]).name == "raft-_4fther_5f1.old-1"
