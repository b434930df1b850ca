"""Errors that are stored as answers have the text of the cluster's level."""

import ast
import threading
from dataclasses import dataclass
from pathlib import Path
from string import Formatter

import pytest

from tauraft.errors import CompareFailed
from tauraft.fsm import FSM, Command, Context, applies
from tauraft.fsm.earlier_wording import EARLIER
from tauraft.fsm.legacy import BELOW_LEVEL_3
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.kv.messages import PutIf
from tests.primitives.harness import Harness

ROOT = Path(__file__).parents[2]


def fields_of(template):
    return {field for _, field, _, _ in Formatter().parse(template) if field}


def test_every_reworded_text_has_its_earlier_one_with_the_same_fields():
    """Editing only the text in the code would otherwise change what is stored below level 3."""
    sources = (path.read_text() for folder in ("tauraft", "plugins") for path in (ROOT / folder).rglob("*.py"))
    calls = [
        node
        for source in sources
        if "import worded" in source
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "worded"
    ]
    assert {call.args[0].value for call in calls} == set(EARLIER)
    for call in calls:
        template = call.args[0].value
        assert fields_of(template) == fields_of(EARLIER[template]) == {keyword.arg for keyword in call.keywords}


@pytest.mark.parametrize(
    ("level", "text"),
    [(2, "'{k}' is there already; nothing changed"), (3, "the key '{k}' already exists; nothing changed")],
)
def test_a_refusal_is_worded_as_all_members_word_it(level, text):
    session = Harness(KeyValue, level=level).open()
    session.run(PutIf("{k}", b"", if_absent=True))
    with pytest.raises(CompareFailed) as refused:
        _ = session.run(PutIf("{k}", b"", if_absent=True)).value
    assert str(refused.value) == text


@dataclass(frozen=True, slots=True)
class Deep(Command[bool], fsm="test.deep"):
    pass


class Recursing(FSM, name="test.deep"):
    @applies(Deep)
    def deep(self, command: Deep, context: Context) -> bool:
        if threading.current_thread() is threading.main_thread():
            raise RecursionError
        return BELOW_LEVEL_3.get()


@pytest.mark.parametrize("level", [2, 3])
def test_a_handler_that_is_run_again_after_a_recursion_error_keeps_the_level_of_the_cluster(level):
    assert Harness(Recursing, level=level).open().run(Deep()).value is (level < 3)
