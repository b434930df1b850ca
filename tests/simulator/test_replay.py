"""Replays the log of a chaos run with awkward names and values. ``.ci/run`` also does so on a second Python."""

from __future__ import annotations

import sys

import pytest

from tauraft.fsm import Command
from tests.simulator.chaos.replay.awkward_client import FORMS, answered_commands
from tests.simulator.chaos.replay.awkward_commands import bundled_messages
from tests.simulator.chaos.replay.interpreters import Interpreter, compare, record
from tests.simulator.chaos.replay.logs import Log

pytestmark = [pytest.mark.slow, pytest.mark.untimed]


@pytest.fixture(scope="module")
def logs() -> list[Log]:
    return record([0, 1])


def test_the_awkward_client_sends_every_bundled_command_and_is_refused_in_every_form(logs: list[Log]) -> None:
    answered = [one for log in logs for one in log.replaying(lambda log: answered_commands([log]))]
    bundled = {(kind.fsm, kind.tag) for kind in bundled_messages() if issubclass(kind, Command)}
    assert len(bundled) > 100
    assert bundled - {(one.fsm, one.tag) for one in answered} == set()
    for form in FORMS:
        assert len({one.fsm for one in answered if one.form == form and one.is_refused}) >= 8, form


def test_another_hash_seed_changes_only_the_text_of_errors(logs: list[Log]) -> None:
    compared = compare(logs, Interpreter(sys.executable, 1), Interpreter(sys.executable, 2))
    assert compared["checkpoints"] > 0
    assert compared["errors with another text"] > 0
