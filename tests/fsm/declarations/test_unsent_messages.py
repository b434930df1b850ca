"""Tests the warning about a message that is taken for its answer, and the errors for misplaced parentheses."""

import linecache
import runpy
from dataclasses import dataclass

import pytest

from tauraft.errors import CommandFailed
from tauraft.fsm import FSM, Context, Query, answers, applies
from tauraft.testing import MemoryCluster, check_fsm


class Till(FSM, name="acme.till"):
    @answers
    def total(self) -> int:
        return 0

    @applies
    def add(self, context: Context) -> None:
        pass

    @applies
    def forget(self, context: Context, is_timer: bool) -> None:
        context.schedule("k", 0, Till.add) if is_timer else context.run(Till.add)


def run_twice(source, tmp_path):
    path = tmp_path / "script.py"
    path.write_text(source)
    for _ in range(2):
        runpy.run_path(str(path), {"Till": Till})


@pytest.mark.parametrize(
    "source",
    [
        "if not Till.total(): raise ValueError",
        "assert Till.add()",
        "x = Till.total() or 0",
        "x = bool(Till.total())",
        "if (\n  Till\n  and Till.total()\n): x = 1",
        "total = Till.total()\nwhile total: break",
        "if total := Till.total(): x = 1",
        "any(Till.total() for _ in 'a')",
        "[\n  x for x in 'a'\n  if Till.total()\n]",
        "def has(): return Till.total()\nx = 1 if has() else 2",
        "exec('if Till.total(): x = 1')",
    ],
)
def test_testing_a_new_message_warns_once(source, tmp_path, caplog):
    run_twice(source, tmp_path)
    assert caplog.text.count("as a truth value") == 1


def test_another_programs_text_is_not_taken_for_the_source_of_an_exec(tmp_path, caplog, monkeypatch):
    monkeypatch.setitem(linecache.cache, "<string>", (5, None, ["pass\n"], "<string>"))
    run_twice("exec('if Till.total(): other = 1')", tmp_path)
    assert caplog.text.count("as a truth value") == 1


@pytest.mark.parametrize(
    "source",
    [
        "query = Till.total() if Till else None\nif query: x = 1",
        "query = None\nif Till: query = Till.total()\nif query: x = 1",
        "def ask(query=None): return query or Till.total()\nask(Till.total())",
        "def step():\n  if Till: return Till.add()\nif step(): x = 1",
        "list(filter(None, [Till.add(), None]))",
        "[one for one in (Till.total(), None) if one]",
    ],
)
def test_telling_a_message_from_none_does_not_warn(source, tmp_path, caplog):
    run_twice(source, tmp_path)
    assert not caplog.records


@pytest.mark.parametrize("method", ["__len__", "__bool__"])
def test_a_message_keeps_its_own_truth_value(method, caplog):
    @dataclass(frozen=True)
    class Empty(Query[int], type("Mixin", (), {method: lambda self: False}), fsm="acme.till"):
        pass

    assert not Empty() and not caplog.records


class Careless(FSM, name="acme.careless"):
    @applies
    def act(self, context: Context) -> None:
        if Till.total() and context.session:
            context.schedule("k", 900, Careless.act())


@pytest.mark.slow
def test_check_fsm_does_not_blame_a_handler_for_the_io_of_a_warning(caplog):
    check_fsm(Careless, examples=2)
    assert caplog.text.count("truth value") == caplog.text.count("context.schedule") == 1


def test_a_message_without_parentheses_is_explained():
    with MemoryCluster(plugins=[Till]) as cluster:
        for send in (cluster.query, cluster.submit, cluster.transaction):
            with pytest.raises(TypeError, match=r"add parentheses.*Till\.total\(\)"):
                send(Till.total)
        for is_timer in (False, True):
            with pytest.raises(CommandFailed, match=r"add parentheses.*Till\.add\(\)"):
                cluster.submit(Till.forget(is_timer))
        with pytest.raises(TypeError, match=r"pass a command to submit\(\)"):
            cluster.query(Till.add())


@pytest.mark.parametrize(
    ("decorate", "why"),
    [
        (applies, "write @applies without parentheses"),
        (answers, "write @answers without parentheses"),
        (lambda: applies(by_timer=True), "needs a message class.*by_timer="),
        (lambda: applies(Till.add, by_timer=True), "has no option by_timer"),
        (lambda: answers(touches="name"), "Query.*touches="),
        (lambda: applies(uses_reserve=True), "uses_reserve needs a message class"),
    ],
)
def test_a_decorator_with_wrong_arguments_is_explained(decorate, why):
    with pytest.raises(TypeError, match=why):
        decorate()
