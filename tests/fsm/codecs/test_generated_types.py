"""Every generated type is either refused at registration, with its field's name, or survives every stage unchanged.

Each seed puts all its accepted types into one cluster on disk. ``.ci/run`` runs the first seed, and the others are
marked ``soak``. To run any range of seeds, set ``GENERATED_TYPES_SEEDS=100-150``.
"""

import dataclasses
import json
import os
import re

import pytest
import trio

import tauraft
from tauraft.config import cluster_options
from tauraft.fsm import TableName
from tauraft.fsm.declarations.flaws import flaws_of
from tauraft.node import new_cluster
from tauraft.node.stopped_node import stopped_node
from tauraft.storage.backup_file import BackupFile
from tauraft.testing import check_fsm
from tests.fsm.codecs.generated_types import Case, Generator, canonical, shows

NAMESPACE = "/raft/generated"
CASES_PER_SEED = 80


def seeds():
    if chosen := os.environ.get("GENERATED_TYPES_SEEDS"):
        first, _, last = chosen.partition("-")
        return range(int(first), int(last or first) + 1)
    return [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))]


class Batch:
    """The cases of one seed, sorted into those that registration accepts and those that it refuses."""

    def __init__(self, seed):
        generator = Generator(seed)
        self.fsms, self.values, self.refusals = {}, {}, {}
        for case in [Case(generator) for _ in range(CASES_PER_SEED)]:
            try:
                fsm = case.define()
            except TypeError as error:
                self.refusals[case] = str(error)
                continue
            if flaws := flaws_of(fsm):  # a cluster refuses these when it starts
                self.refusals[case] = flaws[0]
            else:
                self.fsms[case], self.values[case] = fsm, case.draw_values()


@pytest.fixture(scope="module", params=seeds())
def batch(request):
    return Batch(request.param)


def test_a_refusal_names_the_field_or_the_table(batch):
    assert CASES_PER_SEED // 10 < len(batch.refusals) < CASES_PER_SEED * 2 // 3
    for case, refusal in batch.refusals.items():
        names = "|".join([case.table, *(name for name, _, _ in case.fields)])
        assert re.search(rf"(\.|^|key of )({names})\b[^ ]*: ", refusal), (case, refusal)


@pytest.mark.slow
def test_check_fsm_generates_values_of_every_accepted_type(batch):
    for case, fsm in batch.fsms.items():
        report = check_fsm(fsm, examples=1, unreached="ignore")
        assert case.put.__name__ in report.reached and not report.crashes, (case, report)


@pytest.mark.slow
def test_an_accepted_type_survives_every_stage(batch, tmp_path, monkeypatch):
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path / "state"))
    options = {"plugins": list(batch.fsms.values()), "data_dir": str(tmp_path / "data")}
    stages = Stages(batch)

    with tauraft.Cluster(NAMESPACE, **options) as cluster:
        cluster.sql("SELECT 1")  # from now on, SQL follows the changes instead of loading the state
        stages.put_and_watch(cluster)
        stages.read(cluster, "live")
        stages.read_sql(cluster, "live")
        stages.read_history(cluster)
    with tauraft.Cluster(NAMESPACE, **options) as cluster:
        stages.read(cluster, "after a restart from the log")
        cluster.snapshot()
    with tauraft.Cluster(NAMESPACE, **options) as cluster:
        stages.read(cluster, "after a restart from a snapshot")
        (tmp_path / "backup.tar").write_bytes(b"".join(cluster.backup()))
    options["data_dir"] = str(tmp_path / "restored")
    restore(tmp_path / "backup.tar", cluster_options(NAMESPACE, options))
    with tauraft.Cluster(NAMESPACE, **options) as cluster:
        stages.read(cluster, "after a restore")
        stages.read_sql(cluster, "after a restore")

    assert not stages.failures, "\n\n".join(stages.failures.values())


def restore(path, options):
    """Do what ``tauraft restore`` does. The command itself can load only plugins that it can import."""

    async def run(node):
        await new_cluster.begin_cluster(
            node, options, await new_cluster.read_backup(node, options, BackupFile(str(path)), ())
        )

    with stopped_node(options) as node:
        trio.run(run, node)


class Stages:
    """Checks every case at each stage. ``failures`` keeps the first failure of each case, so one run shows them all."""

    def __init__(self, batch):
        self.values, self.failures = batch.values, {}

    def _each(self, stage, check):
        for case, values in self.values.items():
            try:
                if case not in self.failures:
                    check(case, values)
            except Exception as error:
                self.failures[case] = f"{case}\n  {stage}: {error!r:.1500}"

    def put_and_watch(self, cluster):
        def check(case, values):
            with cluster.watch(table_of(case)) as frames:
                assert_same([cluster.submit(case.command(value)) for value in values], values)
                changes = [change for _ in case.rows(values) for change in frames.next(10).changes]
            assert_same([(change.key, change.new) for change in changes], case.rows(values))

        self._each("command, answer and watch", check)

    def read(self, cluster, when):
        def check(case, values):
            assert_same(list(cluster.query(case.get())), [] if case.place == "message" else values)
            with cluster.watch(table_of(case), with_state=True) as frames:
                assert_same(list(frames.next(10).rows), case.rows(values))

        self._each(f"query and watched state, {when}", check)

    def read_sql(self, cluster, when):
        def check(case, values):
            result = cluster.sql(f'SELECT * FROM "{view_of(case)}"')
            assert len(result.rows) == len(case.rows(values))
            for key, row in case.rows(values):
                assert any(columns_show(cells, key, row) for cells in result.rows), (
                    f"{key, row!r} is not in {result.rows}"
                )

        self._each(f"SQL, {when}", check)

    def read_history(self, cluster):
        history = cluster.sql("SELECT view, key, value FROM history ORDER BY revision").rows

        def check(case, values):
            changes = [(key, value) for view, key, value in history if view == view_of(case)]
            for (key_cell, row_cell), (key, row) in zip(changes, case.rows(values), strict=True):
                # History shows a key that is a JSON string without its quotation marks.
                assert shows(key_cell, key, is_json=True) or shows(key_cell, key), f"{key!r} became {key_cell!r}"
                assert shows(json.loads(row_cell), row, is_json=True), f"{row!r} became {row_cell!r}"

        self._each("history", check)


def table_of(case):
    return TableName(case.fsm_name, case.table, *case.table_hints)


def view_of(case):
    return f"{case.fsm_name}_{case.table}".replace(".", "_")


def assert_same(found, expected):
    for one, wanted in zip(found, expected, strict=True):
        if canonical(one) != canonical(wanted):
            raise AssertionError(f"{wanted!r:.700} became {one!r:.700}")


def columns_show(cells, key, row):
    """Check one row of a view. A tuple key may have a column for each part, and a dataclass row one for each field."""
    keys = [[key], key] if type(key) is tuple else [[key]]
    rows = [[row]]
    if dataclasses.is_dataclass(row):
        rows.append([getattr(row, field.name) for field in dataclasses.fields(row)])
    return any(shows(list(cells), [*key_parts, *row_parts]) for key_parts in keys for row_parts in rows)
