"""Tests the digest and the rehearsal of a third-party plugin's pending timers (SAFETY 99)."""

from random import Random

import pytest

from tauraft.commands import Put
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
        context.schedule(key, at_ns, Alarms.ring(key, at_ns, is_wall), clock="wall" if is_wall else "cluster")
        if fails:
            raise Refused("fails")

    @applies
    def unset(self, context: Context, key: str) -> None:
        context.cancel(key)

    @applies
    def ring(self, context: Context, key: str, at_ns: int, is_wall: bool) -> None:
        self.rung[key] = None
        if key == "loud" and at_ns <= (context.wall_ns if is_wall else context.now_ns):
            context.run(Put(key, b""))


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


@pytest.mark.parametrize("is_wall", [False, True])
def test_a_rehearsal_finds_a_write_at_the_deadline_and_changes_nothing(is_wall):
    replica = Harness(KeyValue, Alarms)
    session, machine = replica.open(), replica.machine
    session.run(Alarms.set("loud", 60, is_wall))
    after_loud = machine.timers.order
    session.run(Alarms.set("quiet", 60, is_wall))
    before = machine.fingerprint()
    assert machine.plugin_timers.rehearse(NAME, 0) == {"tauraft.kv"}
    assert machine.plugin_timers.rehearse(NAME, after_loud) == set()
    assert machine.fingerprint() == before
