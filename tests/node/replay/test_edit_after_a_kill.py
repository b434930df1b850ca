"""A sole member is killed while its plugin is idle, and its author then edits that plugin (SAFETY 100)."""

import time

import pytest

import tauraft
from tauraft.node import evidence_file
from tauraft.node.replay import quiet_snapshots, recent_changes
from tauraft.node.replay.quiet_snapshots import BUDGET_BYTES, REFILL_BYTES_A_SECOND, QuietSnapshots, WriteBudget
from tests.node.crashes import killed_at_the_close, without_closing_snapshots
from tests.node.replay.authors import NEW_PRICE, NEW_TABLE, REWORDED, SOURCE, Author
from tests.polling import wait_until

QUIET_S = 0.02
ENDED = (
    "    @answers",
    "    @tauraft.fsm.session_ended\n    def ended(self, session: int, context: Context) -> None:\n        pass\n    @answers",
)


@pytest.fixture
def author(tmp_path, monkeypatch):
    monkeypatch.setattr(quiet_snapshots, "QUIET_S", QUIET_S)
    with killed_at_the_close():
        yield Author(tmp_path, monkeypatch)


@pytest.fixture
def taken(monkeypatch):
    """Return a list that gets the revision at which each early snapshot began, once that snapshot is complete."""
    revisions, take = [], QuietSnapshots._take

    async def noted(snapshots):
        revision = snapshots._replica.machine.revision
        size = await take(snapshots)
        revisions.append(revision)
        return size

    monkeypatch.setattr(QuietSnapshots, "_take", noted)
    return revisions


def reserve_and_idle(author, taken, cluster, name):
    cluster.submit(author.seats.reserve(name))
    revision = cluster.kv.get(name).revision
    wait_until(lambda: taken and taken[-1] >= revision)


def let_a_snapshot_be_due():
    time.sleep(15 * QUIET_S)  # there is no event to wait for, because nothing must happen


@pytest.mark.slow
@pytest.mark.parametrize("edit", [NEW_PRICE, REWORDED, NEW_TABLE], ids=["rows", "effect", "table"])
def test_an_edit_keeps_the_rows_the_watches_and_the_history(author, taken, edit, caplog):
    with author.start() as cluster:
        first = cluster.kv.put("first", b"")
        reserve_and_idle(author, taken, cluster, "a")
        cluster.kv.put("tail", b"")
    with author.start(*edit) as cluster, cluster.kv.watch(prefix="", since_revision=first) as watch:
        assert cluster.query(author.seats.prices()) == (10,) and cluster.kv.get("a").value == b"reserved"
        assert [watch.next(10).key for _ in range(2)] == ["a", "tail"]
        assert cluster.kv.get("a", at_revision=first) is None
        assert list(cluster.as_of(revision=first).sql("SELECT key FROM kv", timeout=60)) == [("first",)]
    assert "edited without a new version" not in caplog.text


@pytest.mark.slow
def test_a_plugin_that_has_never_run_can_be_edited_again_and_again(author, taken):
    with author.start() as cluster:
        wait_until(lambda: taken)
    for edit in (NEW_TABLE, ("seat.row)", "-seat.row)"), ()):
        with author.start(*edit) as cluster:
            cluster.counter("runs").add()
    with author.start() as cluster:
        assert cluster.counter("runs").get() == 3


@pytest.mark.slow
def test_a_tail_in_which_a_removed_handler_ran_is_refused(author, taken, monkeypatch):
    author.source = "import tauraft.fsm" + SOURCE.replace(*NEW_TABLE)
    with author.start(*ENDED) as cluster:
        reserve_and_idle(author, taken, cluster, "a")
        monkeypatch.setattr(quiet_snapshots, "QUIET_S", 600)
    author.source = SOURCE
    assert "killed while the plugin was busy" in author.refusal()


@pytest.mark.slow
def test_a_tail_in_which_a_new_handler_would_run_is_refused(author, taken):
    with author.start() as cluster:
        reserve_and_idle(author, taken, cluster, "a")
    author.source = "import tauraft.fsm" + SOURCE.replace(*NEW_TABLE)
    assert "killed while the plugin was busy" in author.refusal(*ENDED)
    with author.start(*NEW_TABLE[::-1]) as cluster:
        assert cluster.query(author.seats.prices()) == (10,)


@pytest.mark.slow
@pytest.mark.usefixtures("old_levels")
def test_a_tail_without_receipts_is_refused(author):
    with author.start(max_level=5) as cluster:
        cluster.snapshot()
        cluster.kv.put("tail", b"")
    assert "killed while the plugin was busy" in author.refusal(*NEW_TABLE, max_level=5)


@pytest.mark.slow
def test_a_tail_that_changes_the_membership_is_refused(author, taken, monkeypatch):
    listen = ["127.0.0.1:0"]
    with author.start(listen=listen) as first:
        reserve_and_idle(author, taken, first, "a")
        monkeypatch.setattr(quiet_snapshots, "QUIET_S", 600)
        with author.start(folder="second", expect=None, peers=list(first.addresses), listen=listen, on_close="leave"):
            pass
    assert "expects only one member" in author.refusal(*NEW_TABLE)


@pytest.mark.slow
def test_rows_that_a_replay_has_changed_are_not_made_permanent(author, taken):
    with without_closing_snapshots():
        author.reserve("a")
    with author.start(*NEW_PRICE) as cluster:
        assert cluster.query(author.seats.prices()) == (20,)
        let_a_snapshot_be_due()
    assert not taken and author.file(evidence_file.FILE)
    assert author.reserve("b") == (10, 10)


@pytest.mark.slow
def test_a_larger_cluster_takes_no_early_snapshot(author, taken):
    options = {"listen": ["127.0.0.1:0"]}
    with author.start(**options) as first:
        wait_until(lambda: taken)
        seats = author.seats
        with author.start(folder="second", expect=None, peers=list(first.addresses), on_close="leave", **options):
            taken.clear()
            first.submit(seats.reserve("a"))
            let_a_snapshot_be_due()
            assert not taken


@pytest.mark.slow
def test_a_node_with_only_bundled_plugins_takes_no_early_snapshot(author, taken):
    with tauraft.Cluster("/raft/plain", data_dir=author.directory / "node", expect=1, discovery=[]) as cluster:
        cluster.kv.put("k", b"")
        let_a_snapshot_be_due()
    assert not taken and not list(author.directory.rglob(recent_changes.FILE))


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "expected"), [("MAX_LAST_STATE_BYTES", 0), ("BUDGET_BYTES", 1)])
def test_a_large_state_or_a_spent_budget_ends_the_early_snapshots(author, taken, monkeypatch, limit, expected):
    monkeypatch.setattr(quiet_snapshots, limit, 0)
    monkeypatch.setattr(quiet_snapshots, "REFILL_BYTES_A_SECOND", 1)
    with author.start() as cluster:
        for name in "ab":
            cluster.submit(author.seats.reserve(name))
            wait_until(lambda: len(taken) >= expected)
            let_a_snapshot_be_due()
    assert len(taken) == expected


@pytest.mark.slow
def test_a_failed_snapshot_is_logged_and_tried_again(author, taken, monkeypatch, caplog):
    monkeypatch.setattr(quiet_snapshots, "RETRY_S", 0.01)
    with author.start() as cluster:
        with monkeypatch.context() as broken:
            broken.setattr(recent_changes, "write_atomically", lambda *arguments: open(author.directory))  # noqa: SIM115
            cluster.submit(author.seats.reserve("a"))
            wait_until(lambda: "could not save the state" in caplog.text)
        count = len(taken)
        wait_until(lambda: len(taken) > count)


@pytest.mark.parametrize("size_bytes", [100_000, 7_000_000, 33_000_000])
@pytest.mark.parametrize("idle_s", [0, 1_000_000])
def test_the_writes_stay_within_the_budget_and_use_it(size_bytes, idle_s):
    budget, now_s, written = WriteBudget(), 0.0, 0
    budget.spend(1, -idle_s - 1)  # idle time cannot fill the budget beyond its size
    while (now_s := max(now_s, budget.ready_at_s)) < 100_000:
        budget.spend(size_bytes, now_s)
        written += size_bytes
        assert written <= BUDGET_BYTES + REFILL_BYTES_A_SECOND * now_s + 1
    assert written > BUDGET_BYTES + REFILL_BYTES_A_SECOND * 100_000 - size_bytes - 1
