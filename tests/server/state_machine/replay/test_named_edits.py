"""The refusal of a plugin that was edited without a new version names the edit."""

import sys
from types import ModuleType

import pytest

import tauraft
from tauraft.server.state_machine import Registry
from tests.primitives.harness import Harness

SOURCE = """
from dataclasses import dataclass
from tauraft.fsm import FSM, Command, Query, Table, answers, applies
@dataclass(frozen=True)
class Job:
    name: str
@dataclass(frozen=True)
class Submit(Command[None], fsm="acme.jobs"): pass
@dataclass(frozen=True)
class Census(Query[int], fsm="acme.jobs"): pass
class Jobs(FSM, name="acme.jobs"):
    jobs: Table[str, Job]
    spare: Table[str, int]
    @applies(Submit)
    def submit(self, command, context): pass
    # more
"""


@pytest.fixture
def edited(monkeypatch):
    def define(old="", new=""):
        module = ModuleType("acme_jobs")
        monkeypatch.setitem(sys.modules, "acme_jobs", module)
        exec(SOURCE.replace(old, new), vars(module))
        return module.Jobs

    return define


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("name: str", "name: str\n    priority: int", "new field 'priority'"),
        ("name: str", "name: int", "jobs.name was str and is now int"),
        ("name: str", "name: str | None", "the type of table jobs"),
        ("# more", "by_owner: Table[str, str]", "the table by_owner was added"),
        ("spare: Table[str, int]", "", "the table spare was removed"),
        ("# more", "@answers(Census)\n    def census(self, query): return 0", "the query Census was added"),
        ("Submit", "Enqueue", "the command Enqueue was added; the command Submit was removed"),
        ("applies(Submit)", "applies(Submit, uses_reserve=True)", "uses_reserve of Submit was added"),
        ("Command[None]", "Command[int]", "the type of a command's answer"),
    ],
)
def test_loading_a_snapshot_names_the_edit(edited, old, new, named):
    harness = Harness(edited(), level=7)
    harness.system(harness.registry.addition_to("acme.jobs", 1, None))
    harness.registry = Registry([edited(old, new)])
    with pytest.raises(tauraft.PluginMissing, match=named):
        harness.restore()


def test_a_snapshot_without_a_stored_schema_is_refused_too(edited):
    harness = Harness(edited(), level=2)
    harness.registry = Registry([edited("# more", "by_owner: Table[str, str]")])
    with pytest.raises(tauraft.PluginMissing, match="the table by_owner was added"):
        harness.restore()


@pytest.mark.slow
def test_replaying_the_log_names_the_edit(edited, tmp_path):
    options = {"data_dir": str(tmp_path / "data"), "preset": "local", "force_bootstrap": True, "discovery": []}
    with tauraft.Cluster("/raft/edited", plugins=[edited()], **options) as cluster:
        cluster.browse("acme_jobs_jobs")
    with pytest.raises(tauraft.PluginMissing, match="was 'name' and is now 'title'"):
        tauraft.Cluster("/raft/edited", plugins=[edited("name: str", "title: str")], **options).start()


def test_reordered_tables_are_named_with_the_order_that_the_cluster_has(edited):
    digest = Registry([edited()]).digest_of("acme.jobs", 1)
    tables = ["    jobs: Table[str, Job]\n", "    spare: Table[str, int]\n"]
    registry = Registry([edited("".join(tables), "".join(reversed(tables)))])
    with pytest.raises(tauraft.PluginMissing, match="the cluster has them in the order jobs, spare"):
        registry.must_run("acme.jobs", 1, digest, "")
