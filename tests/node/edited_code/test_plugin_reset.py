"""``tauraft reset-plugin`` deletes one plugin's data on a cluster of one member, and keeps all other data."""

import re
import shlex
from datetime import timedelta

import pytest

import tauraft
from tauraft.cli.main import main
from tauraft.commands import Add, Put
from tauraft.fsm import FSM, Command, Query, Table, answers, applies, migrates
from tauraft.node.edited_code import plugin_reset
from tauraft.node.evidence_file import FILE as DIGESTS
from tauraft.server.replica import SnapshotMover
from tauraft.server.replica.maintenance.migrator import Migrator
from tests.fsm.plugins_of import NAME, message, record
from tests.node.edited_code.authors import leave_last_state
from tests.polling import wait_until

pytestmark = pytest.mark.slow
NAMESPACE = "/raft/reset"
Rows = message("Rows", Query[int])
Note = record("Note", ("text", str), bases=(type("NoteBase", (message("N", Command[int]),), {}, fsm="acme.notes"),))


class Notes(FSM, name="acme.notes"):
    """Another plugin that the ``tauraft`` command cannot import."""

    texts: Table[str, int]

    @applies(Note)
    def note(self, command, context):
        self.texts[command.text] = context.revision
        return len(self.texts)


def jobs(*, row=(), command=(), counts=False):
    """Return an edition of a plugin. ``row`` and ``command`` are added fields, and ``counts`` makes it use a counter."""
    job, submit = record("Job", ("size", int), *row), message("Submit", Command[None], ("name", str), *command)

    class Jobs(FSM, name=NAME):
        jobs: Table[str, job]
        submitting = staticmethod(lambda name: submit(name, *[0] * len(command)))

        @applies(submit)
        def submit_job(self, sent, context):
            self.jobs[sent.name] = job(1, *[0] * len(row))
            context.schedule(sent.name, timedelta(hours=1), sent)
            if counts:
                context.run(Add("jobs", 1))

        @answers(Rows)
        def rows(self, query):
            return len(self.jobs)

    return Jobs


NEW_ROW, NEW_COMMAND = {"row": [("priority", int)]}, {"command": [("priority", int)]}


class Developer:
    def __init__(self, state, capsys):
        self.state, self._capsys = state, capsys

    def start(self, fsm, **options):
        options = {"preset": "local", "force_bootstrap": True, "discovery": [], **options}
        return tauraft.Cluster(NAMESPACE, plugins=[fsm, Notes], **options)

    def work(self, fsm, *, snapshot=False):
        """Write in two sessions, so that the id of the second depends on the plugin's commands."""
        for name in "ab":
            with self.start(fsm) as cluster:
                cluster.submit(fsm.submitting(name))
                cluster.transaction(fsm.submitting(name * 2), Put(name, b"1"))
                cluster.submit(Note(name))
                if snapshot and name == "a":
                    cluster.snapshot()
                others = self.others(cluster)
        return others

    def others(self, cluster):
        return (
            cluster.kv.get("a"),
            cluster.kv.get("b"),
            cluster.counter("jobs").get(),
            cluster.browse("acme_notes_texts").items,
        )

    def lose_digests(self):
        (path,) = self.state.rglob(DIGESTS)
        path.unlink()

    def run(self, *arguments):
        with pytest.raises(SystemExit) as exited:
            raise SystemExit(main(list(arguments)))
        return exited.value.code or 0, self._capsys.readouterr().err

    def reset(self, name=NAME):
        return self.run("-n", NAMESPACE, "reset-plugin", name)

    def follow(self, text):
        assert self.run(*shlex.split(re.search("`tauraft ([^`]* reset-plugin [^`]*)`", text)[1]))[0] == 0

    def refusal(self, fsm):
        with pytest.raises(tauraft.PluginMissing) as refused, self.start(fsm):
            pass
        return str(refused.value)

    def assert_is_reset(self, fsm, others):
        with self.start(fsm) as cluster:
            assert (cluster.query(Rows()), self.others(cluster)) == (0, others)
            assert not [key for key in timers_of(cluster) if key[0] == NAME]
            wait_until(lambda: not [text for text in cluster.status().warnings if NAME in text], "no warnings")
            cluster.submit(fsm.submitting("new"))
        with self.start(fsm) as cluster:
            assert cluster.query(Rows()) == 1


def timers_of(cluster):
    return list(cluster._host.replica.machine.system.timer_places)


@pytest.fixture
def developer(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    return Developer(tmp_path, capsys)


@pytest.mark.parametrize(("edit", "snapshot"), [(NEW_ROW, True), (NEW_COMMAND, False)])
def test_the_remedy_in_the_refusal_resets_the_plugin_and_keeps_its_writes_to_others(developer, edit, snapshot, caplog):
    others = developer.work(jobs(counts=True), snapshot=snapshot)
    refusal = developer.refusal(jobs(**edit))
    assert "priority" in refusal
    developer.follow(refusal)
    developer.assert_is_reset(jobs(**edit), others)
    assert "deleted, as requested" in caplog.text and "ran again" not in caplog.text


@pytest.mark.parametrize(("edit", "counts"), [(NEW_ROW, True), (NEW_COMMAND, False)])
@pytest.mark.usefixtures("before_effects")
def test_a_reset_that_replays_an_old_log_keeps_other_data(developer, edit, counts):
    others = developer.work(jobs(counts=counts))
    assert developer.reset()[0] == 0
    developer.assert_is_reset(jobs(counts=counts, **edit), others)


@pytest.mark.parametrize(
    ("level", "snapshot", "text"),
    [
        (5, True, "would change the rows of .*tauraft.counters"),
        (5, False, "later session"),
        (6, False, "the edited code cannot read. Leaving out .* would change the rows of tauraft.counters"),
    ],
    ids=["digests", "sessions", "receipts"],
)
@pytest.mark.usefixtures("old_levels")
def test_a_reset_after_a_crash_is_refused_if_other_data_would_change(developer, monkeypatch, level, snapshot, text):
    monkeypatch.setenv("TAURAFT_MAX_LEVEL", str(level))
    others = developer.work(jobs(counts=True), snapshot=snapshot)
    if not snapshot:
        developer.lose_digests()
    developer.reset()
    with pytest.raises(tauraft.DataDirectoryError, match=text), developer.start(jobs(**NEW_COMMAND)):
        pass
    with developer.start(jobs(counts=True)) as cluster:
        assert (cluster.query(Rows()), developer.others(cluster)) == (4, others)


@pytest.mark.parametrize(
    ("owner", "step"),
    [(SnapshotMover, "take"), (plugin_reset, "remove_tree"), (plugin_reset.PluginReset, "_drop_request")],
)
def test_an_interrupted_reset_is_completed_at_the_next_start(developer, monkeypatch, owner, step):
    def fail(*arguments):
        raise OSError("interrupted")

    others = developer.work(jobs(counts=True))
    developer.reset()
    with monkeypatch.context() as patch:
        patch.setattr(owner, step, fail)
        with pytest.raises(tauraft.DataDirectoryError, match="interrupted"), developer.start(jobs(**NEW_COMMAND)):
            pass
    developer.assert_is_reset(jobs(**NEW_COMMAND), others)


def test_a_reset_is_refused_while_the_node_runs_and_for_a_wrong_name(developer):
    with developer.start(jobs()):
        refusals = [developer.reset()]
    refusals += [developer.reset("acme.typo"), developer.reset("tauraft.kv")]
    for (code, error), text in zip(refusals, ["stop it first", "acme.notes, acme.things", "comes with"], strict=True):
        assert code != 0 and text in error
    assert not list(developer.state.rglob(plugin_reset.REQUEST))


def test_a_reset_is_refused_on_a_cluster_of_several_members(developer, tmp_path):
    fsm, listen = jobs(), {"listen": ["127.0.0.1:0"]}
    with developer.start(fsm, **listen) as first:
        joining = {"data_dir": str(tmp_path / "second"), "force_bootstrap": False, "peers": list(first.addresses)}
        with developer.start(fsm, **listen, **joining):
            first.submit(fsm.submitting("a"))
    code, error = developer.reset()
    assert code != 0 and "this cluster has 2" in error
    assert not [*tmp_path.rglob(plugin_reset.REQUEST), *tmp_path.rglob(plugin_reset.LAST_STATE)]
    assert "reset-plugin" not in developer.refusal(jobs(**NEW_ROW))


def test_opening_a_directory_again_with_a_redefined_plugin_warns_only_while_it_is_open(developer, caplog):
    fsm = jobs()
    with developer.start(fsm), developer.start(fsm):
        pass
    with developer.start(jobs()):
        assert "was defined again" not in caplog.text
        with developer.start(jobs()):
            assert caplog.text.count(f"{NAME} was defined again") == 1
            assert "restart the kernel" in caplog.text


def test_a_plugin_that_was_upgraded_before_a_crash_can_be_reset_to_its_first_version(developer):
    first = jobs()
    developer.work(first, snapshot=True)
    second = type("JobsV2", (first,), {}, version=2)
    with tauraft.Cluster(NAMESPACE, plugins=[first, second, Notes], preset="local", discovery=[]) as cluster:
        wait_until(lambda: cluster._host.replica.machine.system.manifest[NAME].version == 2, "the upgrade")
        cluster.kv.put("a", b"after the upgrade")
        others = developer.others(cluster)
    developer.follow(developer.refusal(jobs(**NEW_COMMAND)))
    developer.assert_is_reset(jobs(**NEW_COMMAND), others)


def test_a_plugin_can_be_reset_in_the_middle_of_its_migration(developer, monkeypatch):
    first = jobs()
    developer.work(first)

    class Second(first, version=2):
        @migrates(first, "jobs")
        def migrate(self, key, row, context):
            return key, row

    with monkeypatch.context() as patch:
        patch.setattr(Migrator, "step", lambda self: False)  # the migration never ends
        with tauraft.Cluster(NAMESPACE, plugins=[first, Second, Notes], preset="local", discovery=[]) as cluster:
            wait_until(lambda: NAME in cluster._host.replica.machine.system.migrations, "the migration")
            cluster.snapshot()
            cluster.kv.put("a", b"during the migration")
            others = developer.others(cluster)
    developer.follow(developer.refusal(jobs(**NEW_ROW)))
    developer.assert_is_reset(jobs(**NEW_ROW), others)


@pytest.mark.usefixtures("before_effects")
def test_a_reset_uses_the_last_state_that_an_earlier_release_has_left(developer):
    others = developer.work(jobs(counts=True))
    leave_last_state(developer.state, developer.start(jobs(counts=True)))
    developer.reset()
    developer.assert_is_reset(jobs(**NEW_COMMAND), others)
