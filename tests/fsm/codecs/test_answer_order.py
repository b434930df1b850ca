"""Tests that a mapping keeps its order in a query's answer, and is sorted wherever it is replicated."""

from collections.abc import Mapping
from dataclasses import dataclass

import pytest

from tauraft.fsm import FSM, Context, Query, answers, applies
from tauraft.fsm.codecs.payloads import decode_answer, encode_answer, encode_direct_answer
from tauraft.testing import MemoryCluster
from tests.fsm.plugins_of import message, record

RANKING = {"zoe": 9, "ann": 1}
Board = record("Board", ("scores", Mapping[str, int]))


class Ranks(FSM, name="acme.ranks"):
    @answers
    def ranking(self) -> dict[str, int]:
        return RANKING

    @applies
    def close(self, context: Context) -> dict[str, int]:
        return RANKING

    @applies
    def nested(self, context: Context) -> list[str]:
        return list(context.run(Ranks.ranking()))


def test_only_a_query_outside_the_log_keeps_the_order():
    with MemoryCluster(plugins=[Ranks]) as cluster:
        assert list(cluster.query(Ranks.ranking())) == ["zoe", "ann"]
        assert list(cluster.submit(Ranks.close())) == cluster.submit(Ranks.nested()) == ["ann", "zoe"]


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (dict[int, str], {9: "zoe", 1: "ann"}),
        (dict[str, dict[str, int]], {"b": RANKING, "a": {}}),
        (list[Mapping[str, int]], [RANKING]),
        (tuple[int, dict[str, int] | None], (1, RANKING)),
        (Board, Board(RANKING)),
    ],
)
def test_nested_mappings_and_other_keys_keep_their_order(hint, value):
    query = message("Ask", Query[hint])()
    assert repr(decode_answer(query, encode_direct_answer(query, value))) == repr(value)
    assert repr(decode_answer(query, encode_answer(query, value))) != repr(value)


def test_a_class_that_reorders_its_mapping_can_still_be_an_answer():
    @dataclass(frozen=True, init=False)
    class Reversed:
        scores: dict[str, int]

        def __init__(self, scores):
            object.__setattr__(self, "scores", dict(reversed(scores.items())))

    query = message("Ask", Query[Reversed])()
    assert decode_answer(query, encode_direct_answer(query, Reversed(RANKING))).scores == RANKING
