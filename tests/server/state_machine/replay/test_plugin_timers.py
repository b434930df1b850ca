"""Tests the digest of a third-party plugin's pending timers (SAFETY 99)."""

from random import Random

import pytest

from tauraft.errors import Refused
from tauraft.fsm import FSM, Context, Table, applies
from tauraft_plugins.kv.fsm import KeyValue
from tests.primitives.harness import Harness

NAME = "test.alarms"


class Alarms(FSM, name=NAME):
    rung: Table[str, None]

    @applies
    def set(self, context: Context, key: str, seconds: int, is_wall: bool = False, fails: bool = False) -> None:
        at_ns = (context.wall_ns if is_wall else context.now_ns) + seconds * 10**9
        context.schedule(key, at_ns, Alarms.ring(key), clock="wall" if is_wall else "cluster")
        if fails:
            raise Refused("fails")

    @applies
    def unset(self, context: Context, key: str) -> None:
        context.cancel(key)

    @applies
    def ring(self, context: Context, key: str) -> None:
        self.rung[key] = None


@pytest.mark.parametrize("spare_changes", [-2, 1_000])
def test_the_updated_digest_equals_one_that_is_computed_afresh(monkeypatch, spare_changes):
    monkeypatch.setattr("tauraft.server.state_machine.replay.plugin_timers.SPARE_CHANGES", spare_changes)
    replica, random = Harness(KeyValue, Alarms), Random(0)
    session, timers = replica.open(), replica.machine.plugin_timers
    for _ in range(30):
        for key in random.choices("abcdef", k=2):
            session.run(Alarms.set(key, random.randint(1, 5), random.random() < 0.5, random.random() < 0.2))
        session.run(Alarms.unset(random.choice("abcdef")))
        random.choice([replica.advance, replica.advance, replica.set_wall_back])(1)
        updated = timers.digest(NAME)
        timers.restart()
        assert updated == timers.digest(NAME)
