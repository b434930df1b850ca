"""An index always has exactly one entry for each indexed row of its table (SAFETY 63)."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from tauraft.errors import CommandFailed, QuotaExceeded, Refused, TooLarge
from tauraft.fsm import FSM, Command, Index, Query, Table, answers, applies
from tauraft.fsm.declarations.attributes import declared_indexes
from tauraft.protocol.system import Activate, SetQuota
from tauraft.server.state_machine import Registry, levels
from tauraft.server.state_machine.handlers.plugin_errors import explain
from tauraft.util.names import SYSTEM
from tests.primitives.harness import Harness

NAME = "test.jobs"
ACTS: list[Callable[[Any], object]] = []


@dataclass(frozen=True)
class Job:
    owner: str
    rank: int = 0
    alias: str | None = None


@dataclass(frozen=True)
class Act(Command[None], fsm=NAME):
    pass


@dataclass(frozen=True)
class Scribble(Query[None], fsm=NAME):
    pass


class Jobs(FSM, name=NAME):
    jobs: Table[int, Job]
    by_owner: Index[tuple[str, int], int, Job] = Index("jobs", lambda job: (job.owner, job.rank))
    by_alias: Index[str, int, Job] = Index("jobs", lambda job: job.alias, unique=True)

    @applies(Act)
    def act(self, command, context):
        ACTS.pop()(self)

    @answers(Scribble)
    def scribble(self, query):
        self.jobs[9] = Job("query")


def act(replica, action):
    ACTS[:] = [action]
    return replica.open().run(Act()).value


def keys(pairs):
    return [key for key, _ in pairs]


def assert_in_step(replica):
    fsm = replica.fsm(Jobs)
    rows = list(fsm.jobs.items())
    assert list(fsm.by_owner.range()) == sorted(rows, key=lambda pair: (pair[1].owner, pair[1].rank))
    named = [pair for pair in rows if pair[1].alias is not None]
    assert list(fsm.by_alias.range()) == sorted(named, key=lambda pair: pair[1].alias)


@pytest.fixture(params=[levels.LOGS_EFFECTS - 1, levels.NEWEST], ids=["stored", "local"])
def replica(request):
    replica = Harness(Jobs, level=request.param)
    act(replica, lambda fsm: fsm.jobs.update({1: Job("bo", 2, "x"), 2: Job("al", 5), 3: Job("bo", 1), 4: Job("bo", 2)}))
    return replica


def test_lookups_return_the_rows_in_the_order_of_value_and_key(replica):
    by_owner, by_alias = replica.fsm(Jobs).by_owner, replica.fsm(Jobs).by_alias
    assert keys(by_owner.range()) == [2, 3, 1, 4]
    assert keys(by_owner.range(("al", 5), ("bo", 2), reverse=True)) == [3, 2]
    assert keys(by_owner.under("bo")) == [3, 1, 4]
    assert keys(by_owner.under("bo", 2, reverse=True)) == keys(by_owner.find(("bo", 2), reverse=True)) == [4, 1]
    assert (by_owner.count(("bo", 2)), by_owner.count(("bo", 3))) == (2, 0)
    assert (by_alias.get("x"), by_alias.get("y"), len(by_alias)) == ((1, Job("bo", 2, "x")), None, 1)
    assert "x" in by_alias
    assert "y" not in by_alias


def test_first_and_last_return_the_ends_of_an_index_or_none(replica):
    fsm = replica.fsm(Jobs)
    assert (fsm.by_owner.first(), fsm.by_owner.last()) == ((2, Job("al", 5)), (4, Job("bo", 2)))
    act(replica, lambda fsm: fsm.jobs.pop(1))
    assert (fsm.by_alias.first(), fsm.by_alias.last()) == (None, None)


@pytest.mark.parametrize(
    "action",
    [
        lambda fsm: fsm.jobs.__setitem__(1, Job("cy")),
        lambda fsm: fsm.jobs.pop(1),
        lambda fsm: fsm.jobs.clear(),
        lambda fsm: fsm.jobs.setdefault(7, Job("cy", 0, "y")),
        lambda fsm: fsm.jobs.update({key: Job("many", -key, str(key)) for key in range(10, 100)}),
    ],
    ids=["replace", "pop", "clear", "setdefault", "bulk update"],
)
def test_every_kind_of_write_and_its_rollback_keep_the_indexes_in_step(replica, action):
    before = replica.machine.row_digests()[NAME]
    with pytest.raises(CommandFailed):
        act(replica, lambda fsm: (action(fsm), 1 / 0))
    assert replica.machine.row_digests()[NAME] == before
    assert_in_step(replica)
    act(replica, action)
    assert replica.machine.row_digests()[NAME] != before
    assert_in_step(replica)
    replica.restore()
    assert_in_step(replica)


@pytest.mark.parametrize(("alias", "error"), [("x", Refused), ("y" * 100_000, TooLarge)], ids=["duplicate", "too long"])
def test_a_write_that_an_index_refuses_changes_nothing_even_if_the_handler_goes_on(replica, alias, error):
    def write(fsm):
        with pytest.raises(error):
            fsm.jobs[2] = Job("cy", 0, alias)
        fsm.jobs[5] = Job("di")

    act(replica, write)
    assert replica.fsm(Jobs).jobs[2] == Job("al", 5)
    assert_in_step(replica)


def test_a_duplicate_in_a_unique_index_reaches_the_caller_as_a_refusal(replica):
    with pytest.raises(Refused, match="jobs has the value 'x' in the index by_alias") as refused:
        act(replica, lambda fsm: fsm.jobs.__setitem__(2, Job("al", 5, "x")))
    assert refused.value.code == "not-unique"


def test_a_query_cannot_write_to_an_index(replica):
    with pytest.raises(RuntimeError, match="can only be changed by a command"):
        replica.query(Scribble())
    assert_in_step(replica)


def test_entries_count_in_the_quota_but_are_no_changes_for_watches(replica):
    tables = replica.machine.tables
    changed = {change[0] for frame in replica.machine.change_log.frames(0) for change in frame.changes}
    assert changed == {f"{NAME}/jobs"}
    replica.system(SetQuota(10**9, False))
    replica.system(SetQuota(tables.size_bytes() + 3_000, False))
    with pytest.raises(QuotaExceeded):
        act(replica, lambda fsm: fsm.jobs.__setitem__(5, Job("o" * 2_000)))  # the row alone would fit


@pytest.mark.parametrize("replica", [levels.LOGS_EFFECTS - 1], indirect=True)
def test_the_edited_function_of_a_stored_index_is_named(replica):
    table = replica.fsm(Jobs).jobs
    table.rows[1] = Job("edited")  # as if the function had given another value for the stored row
    seen = []
    replica.machine.diagnostics.on_plugin_error = seen.append
    with pytest.raises(CommandFailed):
        act(replica, lambda fsm: fsm.jobs.pop(1))
    assert "the function of the index by_owner gives another value" in str(seen[0])


def look_up_none(fsm):
    for index, value in ((fsm.by_alias, None), (fsm.by_owner, None), (fsm.by_owner, ("bo", None))):
        assert (value in index, index.get(value), list(index.find(value)), index.count(value)) == (False, None, [], 0)
    assert not list(fsm.by_owner.under("bo", None))


class Pairs(Jobs):
    by_pair: Index[tuple[str, str], int, Job] = Index("jobs", lambda job: (job.owner, job.alias), unique=True)


def store_none(fsm):
    fsm.jobs[1] = fsm.jobs[2] = fsm.jobs[3] = Job("bo")
    fsm.jobs[2] = Job("bo", 0, "y")
    del fsm.jobs[3]
    assert keys(fsm.by_pair.range()) == [2]


@pytest.mark.parametrize("action", [look_up_none, store_none])
def test_none_is_in_no_index_from_level_5_and_fails_the_command_before(action):
    replica = Harness(Pairs, level=4)
    act(replica, lambda fsm: fsm.jobs.update({1: Job("bo", 2, "x")}))
    with pytest.raises(CommandFailed):
        act(replica, action)
    replica.system(Activate(SYSTEM, 5, levels.DIGEST))
    act(replica, action)
    replica.restore()
    assert not replica.machine.diagnostics.warnings


@pytest.mark.parametrize("level", [levels.LOGS_EFFECTS - 1, levels.NEWEST])
def test_only_a_function_that_is_declared_with_key_gets_the_key(level):
    class Keyed(Jobs):
        by_parity: Index[tuple[int, str], int, Job] = Index.with_key("jobs", lambda key, job: (key % 2, job.owner))
        by_rank: Index[int, int, Job] = Index("jobs", lambda job, offset=10: job.rank + offset)

    replica = Harness(Keyed, level=level)
    act(replica, lambda fsm: fsm.jobs.update({1: Job("bo"), 2: Job("bo"), 3: Job("al"), 5: Job("cy")}))
    act(replica, lambda fsm: fsm.jobs.pop(5))
    replica.restore()
    assert keys(replica.fsm(Keyed).by_parity.under(1)) == [3, 1]
    assert keys(replica.fsm(Keyed).by_rank.find(10)) == [1, 2, 3]


def test_two_rows_swap_their_unique_values_if_one_is_removed_first(replica):
    def swap(fsm):
        first, second = fsm.jobs.pop(1), fsm.jobs[2]
        fsm.jobs[2] = first
        fsm.jobs[1] = second

    act(replica, lambda fsm: fsm.jobs.update({2: Job("al", 5, "y")}))
    act(replica, swap)
    assert keys(replica.fsm(Jobs).by_alias.range()) == [2, 1]


def declare(hint, value=None, base=FSM, tables=None, **options):
    body = {"__annotations__": {"jobs": Table[int, Job], **(tables or {}), **({} if hint is None else {"i": hint})}}
    return type("Declared", (base,), body | ({} if value is None else {"i": value}), name=NAME, **options)


@pytest.mark.parametrize(
    ("hint", "value", "message"),
    [
        (None, Index("jobs", str), "needs both its types and its definition"),
        (Index[str, int, Job], None, "needs both its types and its definition"),
        (Index, Index("jobs", str), "needs both its types and its definition"),
        (Index[str, int, Job], Index("job", str), "there is no table 'job'"),
        (Index[str, str, Job], Index("jobs", str), "must be the key and the row of the table jobs"),
        (Index[float, int, Job], Index("jobs", str), "its values have no order"),
        (Index[str | None, int, Job], Index("jobs", str), "Leave `| None` out"),
    ],
)
def test_a_wrong_declaration_is_refused_with_its_cause(hint, value, message):
    with pytest.raises(TypeError) as refused:
        declare(hint, value)
    assert message in str(refused.value)


def test_a_dropped_index_stays_dropped_and_goes_with_its_table():
    class Second(Jobs, version=2, drops=("by_alias",)):
        pass

    class Third(Second, version=3):
        pass

    class Fourth(Third, version=4, drops=("jobs",)):
        pass

    assert [list(declared_indexes(fsm)) for fsm in (Second, Third, Fourth)] == [["by_owner"], ["by_owner"], []]


def test_the_digest_covers_each_index_and_its_uniqueness():
    indexes = [None, Index("jobs", str), Index("jobs", str, unique=True)]
    fsms = [declare(None if index is None else Index[str, int, Job], index) for index in indexes]
    assert len({Registry([fsm]).digest_of(NAME, 1) for fsm in fsms}) == 3


@pytest.mark.parametrize(("name", "first"), [("jobs", 1), ("by_alias", "x"), ("by_owner", ("bo", 2))])
def test_a_misuse_of_under_is_explained_with_the_callers_line(replica, name, first):
    with pytest.raises(TypeError) as raised:
        list(getattr(replica.fsm(Jobs), name).under(first))
    assert "under()" not in str(raised.value), "a handler may have stored the text"
    assert "under()" in explain(raised.value)
    assert __file__ in explain(raised.value)
