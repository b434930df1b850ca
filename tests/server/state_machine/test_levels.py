"""Tests the cluster level, which versions the meaning of log entries, and retiring plugins. Covers: SAFETY 27."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from tauraft.errors import InvalidCommand, PluginMissing
from tauraft.fsm import FSM, Command, Context, Table, Ticket, applies, session_ended
from tauraft.protocol.system import Activate, Announce, Resume, Retire
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.registry import Registry
from tauraft.util.names import SYSTEM
from tests.primitives.harness import Harness

NAME = "test.turns"


@dataclass(frozen=True, slots=True)
class Take(Command[int], fsm=NAME):
    name: str


@dataclass(frozen=True, slots=True)
class Level(Command[int], fsm="test.level"):
    pass


class Turns(FSM, name=NAME, version=3):
    """The first caller to take a name gets it, and later callers wait."""

    turns: Table[str, int]

    @applies(Take)
    def take(self, command: Take, context: Context) -> int | Ticket[int]:
        context.schedule(command.name, context.now_ns + 10**12, command)
        if command.name in self.turns:
            return context.wait(Take)
        self.turns[command.name] = context.revision
        return context.revision

    @session_ended
    def ended(self, session: int, context: Context) -> None:
        self.turns["ended"] = session


class Levelled(FSM, name="test.level", version=1):
    @applies(Level)
    def level(self, command: Level, context: Context) -> int:
        return context.level


def raise_to(replica: Harness, level: int) -> None:
    replica.system(Activate(SYSTEM, level, levels.DIGEST, "tauraft"))


def announce(replica: Harness, peer_id: str, *fsms: type[FSM]) -> None:
    supported = Registry(fsms).supported() + levels.announced(levels.NEWEST)
    replica.system(Announce(peer_id, 1, (), "host", "machine", "disk", supported))


def test_a_cluster_begins_at_the_level_of_the_first_release_and_only_rises() -> None:
    replica = Harness(Levelled, level=1)
    alice = replica.open()
    assert alice.run(Level()).value == levels.OLDEST
    raise_to(replica, 2)
    assert alice.run(Level()).value == 2
    raise_to(replica, 1)
    replica.restore()
    assert alice.run(Level()).value == 2, "a snapshot has it"
    assert {fsm.fsm_name for fsm in replica.machine.active_fsms()} == {"test.level"}, "it is no plugin"


def test_a_release_that_lacks_the_level_stops_before_the_entry_that_raises_it_and_refuses_its_snapshots() -> None:
    replica = Harness(Levelled)
    before = replica.machine.state.revision
    with pytest.raises(
        PluginMissing, match=rf"at level {levels.NEWEST + 1}.*levels up to {levels.NEWEST}.*install"
    ) as missing:
        raise_to(replica, levels.NEWEST + 1)
    assert missing.value.package == "tauraft" and replica.machine.state.revision == before
    replica.registry.newest_level += 1
    raise_to(replica, levels.NEWEST + 1)
    replica.registry.newest_level -= 1
    with pytest.raises(PluginMissing, match="this cluster is at level"):
        replica.restore()


def test_retiring_a_plugin_drops_its_tables_and_timers_and_fails_its_waiters() -> None:
    replica, twin = Harness(Turns, Levelled), Harness(Turns, Levelled)
    for one in (replica, twin):
        announce(one, "a", Turns, Levelled)
        alice, bob = one.open(), one.open()
        alice.run(Take("x"))
        waiting = bob.run(Take("x"))
        assert not waiting.is_done
        one.system(Retire(NAME))
        with pytest.raises(InvalidCommand, match="was cancelled, because the plugin was retired"):
            waiting.value  # noqa: B018
        with pytest.raises(InvalidCommand, match="no such plugin is active"):
            alice.run(Take("y")).value  # noqa: B018
        assert alice.run(Level()).value == levels.NEWEST, "the others go on"
        assert {fsm for fsm, _ in one.machine.system.timer_places} == {SYSTEM}
        assert not [table.name for table in one.machine.tables if table.owner == NAME]
        alice.end()
        if one is replica:
            one.restore()
    assert replica.machine.tables.digest() == twin.machine.tables.digest()


def test_retirement_ends_when_the_plugin_is_uninstalled_everywhere_or_resumed() -> None:
    replica = Harness(Turns)
    announce(replica, "a", Turns)
    announce(replica, "b", Turns)
    retired = replica.machine.system.retired
    replica.system(Retire(NAME))
    assert dict(retired.items()) == {NAME: 3}
    announce(replica, "a")
    assert NAME in retired, "the other member has it still"
    announce(replica, "b")
    assert NAME not in retired
    ((_, version, digest),) = Registry([Turns]).supported()
    replica.system(Activate(NAME, version, digest))
    assert not replica.fsm(Turns).turns
    replica.system(Retire(NAME))
    replica.system(Resume(NAME))
    assert NAME not in retired
