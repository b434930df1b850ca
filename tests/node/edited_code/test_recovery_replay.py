"""``tauraft recover`` keeps the other plugins' writes when it replays a log with other code, or reports what it cannot."""

import json
from unittest.mock import AsyncMock

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.commands import Put
from tauraft.fsm import FSM, Command, Query, Table, answers, applies, session_ended
from tauraft.node.evidence_file import FILE as DIGESTS
from tauraft.server.replica.maintenance.migrator import Migrator
from tauraft.server.replica.maintenance.old_plugin_versions import OldVersions
from tauraft.server.replica.snapshots.compaction import Compaction
from tests.fsm.plugins_of import NAME, message
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("old_levels")]
NAMESPACE = "/raft/replay"
Work = message("Work", Command[int], ("revisions", int), ("key", str))
Rows = message("Rows", Query[tuple[str, ...]])
WITHOUT, WITH = ("--without", NAME), ("--plugin", f"{__name__}:Things")


class Things(FSM, name=NAME):
    rows: Table[str, int]

    @applies(Work)
    def work(self, command, context):
        """Use further revisions, write the key if there is one, and return the log index."""
        self.rows[command.key] = context.revision
        for _ in range(command.revisions):
            context.new_revision()
        if command.key:
            context.run(Put(command.key, b"1"))
        return context.index

    @session_ended
    def ended(self, session, context):
        self.rows["ended"] = session

    @answers(Rows)
    def listed(self, query):
        return tuple(self.rows)


class ThingsAgain(Things, name=NAME, version=2):
    pass


class Operator:
    def __init__(self, directory):
        self.directory = directory
        self.level = 5  # the log has no receipts, so a recovery must infer the revisions

    def start(self, *plugins):
        options = {"preset": "local", "force_bootstrap": True, "discovery": [], "max_level": self.level}
        return tauraft.Cluster(NAMESPACE, data_dir=self.directory, plugins=list(plugins), **options)

    def lose_digests(self):
        (path,) = self.directory.rglob(DIGESTS)
        path.unlink()

    def run(self, *arguments):
        done = CliRunner().invoke(root, ["-n", NAMESPACE, "--data-dir", str(self.directory), *arguments])
        assert done.exit_code == 0, (done.output, done.exception)
        return done.stdout

    def recover(self, *options):
        return json.loads(self.run("--json", "recover", "--yes", "--hold-off", "0", *options))

    def keys(self):
        with self.start() as cluster:
            return {entry.key: entry.value for entry in cluster.kv.items("")}


@pytest.fixture
def operator(tmp_path):
    return Operator(tmp_path / "node")


def write_by_revision(cluster, key):
    """Make writes that succeed in a replay only if it gives out the original revisions and tokens."""
    cluster.kv.put(key, b"2", if_revision=cluster.kv.put(key, b"1"))
    cluster.queue(key).put(b"job")
    cluster.queue(key).claim().ack()


@pytest.mark.parametrize("snapshot", [False, True])
def test_leaving_out_a_plugin_keeps_writes_that_name_revisions(operator, snapshot):
    for key in "ab":
        with operator.start(Things) as cluster:
            cluster.submit(Work(0, ""))
            if snapshot and key == "a":
                cluster.snapshot()
            write_by_revision(cluster, key)
    told = operator.recover(*WITHOUT)
    assert operator.keys() == {"a": b"2", "b": b"2"}
    assert told["warnings"] == []
    with operator.start(Things) as cluster:
        assert cluster.query(Rows()) == ()


@pytest.mark.parametrize("snapshot", [False, True])
def test_leaving_out_a_plugin_that_was_upgraded_keeps_later_writes(operator, snapshot):
    with operator.start(Things) as cluster:
        cluster.submit(Work(0, ""))
        if snapshot:
            cluster.snapshot()
    with operator.start(Things, ThingsAgain) as cluster:
        wait_until(lambda: cluster._host.replica.machine.system.manifest[NAME].version == 2, "the upgrade")
        cluster.submit(Work(0, ""))
        write_by_revision(cluster, "a")
    assert operator.recover(*WITHOUT)["warnings"] == []
    assert operator.keys() == {"a": b"2"}


@pytest.mark.parametrize("skips", [False, True], ids=["without", "skip-entry"])
def test_a_later_session_keeps_its_writes_after_a_handler_that_used_several_revisions(operator, skips):
    with operator.start(Things) as cluster:
        index = cluster.submit(Work(3, ""))
    with operator.start(Things) as cluster:
        write_by_revision(cluster, "a")
    told = operator.recover(*((*WITH, "--skip-entry", f"{index}:{NAME}") if skips else WITHOUT))
    with operator.start(Things) as cluster:
        assert cluster.kv.get("a").value == b"2"
    assert not [text for text in told["warnings"] if "tauraft." in text]


@pytest.mark.parametrize("has_digests", [True, False])
@pytest.mark.parametrize("skips", [False, True], ids=["without", "skip-entry"])
def test_a_conditional_write_that_fails_in_the_replay_is_reported(operator, skips, has_digests):
    with operator.start(Things) as cluster:
        index = cluster.submit(Work(3, ""))
        write_by_revision(cluster, "a")
    if not has_digests:
        operator.lose_digests()
    told = operator.recover(*((*WITH, "--skip-entry", f"{index}:{NAME}") if skips else WITHOUT))
    assert f"tauraft.kv/PutIf (1 in entry {index + 2})" in " ".join(told["warnings"])


@pytest.mark.parametrize(("has_digests", "text"), [(True, "gave tauraft.kv other rows"), (False, "cannot be checked")])
def test_a_write_that_the_left_out_plugin_made_to_another_is_reported(operator, has_digests, text):
    with operator.start(Things) as cluster:
        cluster.submit(Work(0, "a"))
    if not has_digests:
        operator.lose_digests()
    assert text in operator.run("recover", "--dry-run", *WITHOUT)
    assert text in operator.run("recover", "--yes", "--hold-off", "0", *WITHOUT)


def test_a_transaction_with_the_left_out_plugin_has_no_effect_and_shifts_nothing(operator):
    with operator.start(Things) as cluster:
        cluster.transaction(Put("mixed", b"1"), Work(0, ""), Put("mixed too", b"1"))
        write_by_revision(cluster, "a")
    assert operator.recover(*WITHOUT)["not_run"] == 1
    assert operator.keys() == {"a": b"2"}


def test_a_transaction_that_had_failed_does_not_cost_a_later_session_its_writes(operator):
    with operator.start(Things) as cluster, pytest.raises(tauraft.TooLarge):
        cluster.transaction(*[Put("mixed", b"1")] * 20, Work(0, "\0" * 100_000))
    with operator.start(Things) as cluster:
        cluster.kv.put("a", b"1")
    operator.recover(*WITHOUT)
    assert operator.keys() == {"a": b"1"}


def test_the_writes_of_a_session_that_cannot_be_identified_are_reported_as_lost(operator, monkeypatch):
    with operator.start(Things) as cluster:
        cluster.submit(Work(3, ""))
    with operator.start(Things) as cluster:
        cluster.kv.put("a", b"1")
    monkeypatch.setattr("tauraft.node.new_cluster.certain_session_ids", lambda entries, machine: {})
    assert [text for text in operator.recover(*WITHOUT)["warnings"] if "are lost" in text and "tauraft.kv/Put" in text]


def test_a_plain_recovery_reports_an_edited_handler(operator, monkeypatch):
    with operator.start(Things) as cluster:
        cluster.submit(Work(0, "a"))
    assert "Warning" not in operator.run("recover", "--dry-run", *WITH)
    monkeypatch.setitem(globals(), "Put", lambda key, value: tauraft.commands.Put(key, b"edited"))
    assert "gave tauraft.kv other rows" in " ".join(operator.recover(*WITH)["warnings"])


def test_a_plugin_that_the_command_lacks_learns_later_that_a_session_has_ended(operator):
    with operator.start(Things) as cluster:
        cluster.submit(Work(0, ""))
        cluster.snapshot()
    operator.recover()
    with operator.start(Things) as cluster:
        wait_until(lambda: not [text for text in cluster.status().warnings if "suspended" in text], "resumed")
        assert cluster.query(Rows()) == ("", "ended")


@pytest.mark.parametrize("skips", [False, True], ids=["without", "skip-entry"])
def test_receipts_keep_later_conditional_writes_and_name_the_write_that_is_lost(operator, skips):
    operator.level = 6
    with operator.start(Things) as cluster:
        index = cluster.submit(Work(3, "nested"))
        write_by_revision(cluster, "a")
    operator.lose_digests()
    told = operator.recover(*((*WITH, "--skip-entry", f"{index}:{NAME}") if skips else WITHOUT))
    assert f"for the rows of tauraft.kv (1 in entry {index})." in told["warnings"][0]
    with operator.start(Things) as cluster:
        assert (cluster.kv.get("a").value, cluster.kv.get("nested")) == (b"2", None)


def work_with_effects(operator, snapshot=False):
    """Write through the plugin in two sessions, and return the keys with their revisions."""
    operator.level = None
    for key in "ab":
        with operator.start(Things) as cluster:
            if snapshot and key == "b":
                cluster.snapshot()
            cluster.transaction(Work(3, f"nested {key}"), Put(f"beside {key}", b"1"))
            write_by_revision(cluster, key)
            with pytest.raises(tauraft.Refused):
                cluster.kv.put(key, b"3", if_revision=1)
            entries = list(cluster.kv.items(""))
    return entries


@pytest.mark.parametrize("snapshot", [False, True])
@pytest.mark.parametrize("options", [(), WITH, WITHOUT], ids=["no code", "edited code", "without"])
def test_a_recovery_of_effects_keeps_every_write_and_has_no_warning(operator, monkeypatch, options, snapshot):
    entries = work_with_effects(operator, snapshot)
    monkeypatch.setitem(globals(), "Put", lambda key, value: tauraft.commands.Put(key, b"edited"))
    told = operator.recover(*options)
    assert (told["warnings"], told["not_run"]) == ([], 0)
    with operator.start(Things) as cluster:
        wait_until(lambda: not [text for text in cluster.status().warnings if "suspended" in text], "resumed")
        assert list(cluster.kv.items("")) == entries
        assert cluster.query(Rows()) == (() if options == WITHOUT else ("ended", "nested a", "nested b"))


@pytest.mark.parametrize(("snapshot", "text"), [(False, "the migration of acme.things"), (True, "cannot be checked")])
def test_leaving_out_a_plugin_reports_what_its_last_migration_wrote(operator, monkeypatch, snapshot, text):
    class Noting(Things, name=NAME, version=2):
        def upgrade(self, old, context):
            self.rows["upgraded"] = context.new_revision()

    entries, may_switch, step = work_with_effects(operator), [], Migrator.step
    monkeypatch.setattr(Migrator, "step", lambda self: bool(may_switch) and step(self))
    monkeypatch.setattr(OldVersions, "_has_reliable_rows", lambda self: False)
    monkeypatch.setattr(Compaction, "take_last", AsyncMock())  # as after a kill
    with operator.start(Things, Noting) as cluster:
        wait_until(lambda: cluster._host.replica.machine.state.paused, "the migration")
        if snapshot:
            cluster.snapshot()
        may_switch.append(True)
        cluster.counter("wakes the leader").add()
        wait_until(lambda: cluster.status().plugins[NAME] == 2, "the upgrade")
    assert text in " ".join(operator.recover(*WITHOUT)["warnings"])
    with operator.start() as cluster:
        assert list(cluster.kv.items("")) == entries


def test_a_plugin_module_whose_cluster_fails_at_import_is_told_to_add_a_main_guard(tmp_path, monkeypatch):
    (tmp_path / "unguarded.py").write_text("import tauraft\nraise tauraft.PluginMissing('edited')")
    monkeypatch.syspath_prepend(tmp_path)
    arguments = ["-n", NAMESPACE, "--data-dir", str(tmp_path / "node"), "recover", "--yes", "--plugin", "unguarded"]
    assert '__name__ == "__main__"' in CliRunner().invoke(root, arguments).output
