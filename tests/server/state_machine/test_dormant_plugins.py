"""Tests that a bundled plugin which is not loaded behaves exactly like a loaded one with no rows (SAFETY 104)."""

from __future__ import annotations

import sys
from contextlib import suppress
from dataclasses import dataclass, replace
from importlib import import_module

import pytest

from tauraft import InvalidCommand, InvalidOption, PluginMissing, Shutdown, hookimpl
from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.hookspecs.plugin_finder import OWN_PLUGINS
from tauraft.protocol.system import Resume, Suspend
from tauraft.server.state_machine import HandlerMonitor, levels, load_plugins
from tauraft.server.state_machine._catalog import BUNDLED
from tauraft.server.state_machine.catalog import Dormant
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_primitives.counters.messages import Add
from tauraft_primitives.kv.messages import Get, Put
from tauraft_primitives.locks.messages import Acquire
from tests.primitives.harness import Harness
from tests.server.state_machine.upgrades.desks import activate
from tests.simulator.chaos.replay.logs import Snapshot
from tools import catalog

CLASSES = [getattr(import_module(entry.module), entry.class_name) for entry in BUNDLED]


@dataclass(frozen=True)
class Forward(Command[int], fsm="test.forwarder"):
    payload: bytes
    fails: bool = False


class Forwarder(FSM, name="test.forwarder", reads=(KeyValue,)):
    @applies(Forward)
    def forward(self, command: Forward, context: Context) -> int:
        with suppress(Exception):
            context.run(command.payload)
        if command.fails:
            raise ValueError("roll back")
        return sum(map(len, context.read(KeyValue).tables()))


class FailingForwarder(Forwarder, version=2):
    def upgrade(self, from_version: int, context: Context) -> None:
        context.read(KeyValue)
        raise ValueError("roll back")


def awake(replica):
    return {fsm.fsm_name for fsm in replica.machine.active_fsms() if not isinstance(fsm, Dormant)}


def lazy_after(story, *fsms, **options):
    """Play ``story`` on a replica that loads everything and on a lazy one, compare them, and return the lazy one."""
    loaded, lazy = Harness(*CLASSES, *fsms, **options), Harness(*fsms, catalog=BUNDLED, **options)
    assert story(lazy) == story(loaded)
    assert lazy.machine.digests() == loaded.machine.digests()
    assert sorted(Snapshot.of(lazy.machine).rows) == sorted(Snapshot.of(loaded.machine).rows)
    return lazy


def test_the_catalog_is_up_to_date():
    assert catalog.entries() == list(BUNDLED), "run `make fix`"


def test_the_check_of_the_catalog_fails_if_it_is_stale(tmp_path, monkeypatch):
    stale = tmp_path / "_catalog.py"
    stale.write_text(catalog.PATH.read_text(encoding="utf-8").replace("teardown=10", "teardown=11"), encoding="utf-8")
    monkeypatch.setattr(catalog, "PATH", stale)
    monkeypatch.setattr("sys.argv", ["catalog"])
    with pytest.raises(SystemExit, match="is out of date"):
        catalog.main()


def test_a_member_announces_the_same_with_and_without_the_classes():
    def announced(registry):
        each = [(registry.package_of(*one[:2]), registry.addition_to(*one[:2], None)) for one in registry.supported()]
        return registry.supported(), registry.fields(), registry.field_levels(), registry.message_levels(), each

    lazy = load_plugins([Forwarder], lazily=True)
    assert lazy.catalog
    assert announced(lazy) == announced(load_plugins([Forwarder]))


def test_the_bundled_plugins_have_no_hook_that_a_node_calls():
    """A node does not register their modules."""
    hooks = {name for one in OWN_PLUGINS.values() for name in vars(import_module(one)) if name.startswith("tauraft_")}
    others = ("fsms", "cli", "console_pages", "doctor", "http_routes", "plotted_metrics")
    assert hooks == {f"tauraft_{name}" for name in others}


def test_a_hook_wrapper_still_sees_the_bundled_classes():
    class OnlyKeys:
        @hookimpl(wrapper=True)
        def tauraft_fsms(self):
            return [fsms for fsms in (yield) if KeyValue in fsms]

    assert [name for name, _, _ in load_plugins([OnlyKeys()], lazily=True).supported()] == [KeyValue.fsm_name]


def test_a_conflict_with_a_bundled_plugin_is_still_refused_at_the_start():
    class Impostor(FSM, name="Tauraft.locks"):
        queues: Table[str, int]

    with pytest.raises(InvalidOption, match="would both be"):
        load_plugins([Impostor], lazily=True)


def test_a_plugin_without_rows_ignores_ended_sessions_and_new_levels():
    def story(replica):
        for level in range(levels.OLDEST, levels.NEWEST + 1):
            replica.raise_level(level)
            replica.open().end()
            replica.open(ttl_s=1)
            replica.advance(100)
        return replica.machine.plan_evictions(1, 0), replica.machine.hold_off.needed_ns()

    assert not awake(lazy_after(story, level=levels.OLDEST))


@pytest.mark.parametrize("resumes", [False, True])
def test_a_suspended_plugin_misses_the_same_calls(resumes):
    def story(replica):
        for entry in BUNDLED:
            replica.system(Suspend(entry.name, entry.version, "a test"))
        replica.open().end()
        for entry in BUNDLED if resumes else ():
            replica.system(Resume(entry.name))

    assert bool(lazy_after(story).machine.system.missed_calls) is not resumes


def test_a_snapshot_wakes_only_the_plugins_that_have_rows():
    def story(replica):
        holder = replica.open()
        holder.run(Acquire("x"))
        holder.learn()
        assert replica.query(Get("missing")) is None
        replica.restore()
        holder.end()

    assert awake(lazy_after(story)) == {Acquire.fsm}


@pytest.mark.parametrize("is_large", [False, True])
def test_a_snapshot_leaves_the_tables_that_watches_and_history_use(is_large):
    replica = Harness(catalog=BUNDLED)
    snapshot = Snapshot.of(replica.machine)
    assert replica.machine.change_log.table("tauraft.locks/queues") is not None
    if is_large:
        replica.machine.discard_rows()
    snapshot.load_into(replica.machine)
    assert awake(replica) == {Acquire.fsm}


def test_a_plugin_can_wake_in_another_plugins_command_that_is_rolled_back():
    def story(replica):
        session, add = replica.open(), encode_message(Add("n", 1))
        return [session.run(one).outcome for one in (Forward(add, fails=True), Forward(add), Add("n", 1))]

    assert awake(lazy_after(story, Forwarder)) == {Forward.fsm, Add.fsm, Put.fsm}


def test_a_failed_upgrade_leaves_the_plugins_that_it_read_usable():
    def story(replica):
        replica.registry.add(FailingForwarder)
        activate(replica, FailingForwarder)
        return replica.open().run(Put("key", b"value")).value

    assert lazy_after(story, Forwarder).machine.system.trials[Forward.fsm].failure


def test_unused_plugins_have_their_metrics():
    assert lazy_after(lambda replica: list(replica.machine.runner.measurements(0))).measured("tauraft_locks_held") == {
        (): 0
    }


@pytest.mark.parametrize("command", [Add("n", 1), Forward(encode_message(Add("n", 1)))], ids=["direct", "caught"])
@pytest.mark.parametrize("change", [{"module": "was_removed"}, {"digest": bytes(16)}], ids=["removed", "replaced"])
def test_a_failed_import_stops_the_replica_and_is_never_a_result(command, change):
    replica = Harness(Forwarder, catalog=[replace(one, **change) if one.name == Add.fsm else one for one in BUNDLED])
    session = replica.open()
    applied = replica.machine.applied_index
    with pytest.raises(
        PluginMissing if type(command) is Add else Shutdown,
        match=r"tauraft\.counters cannot be imported .* restart the process",
    ):
        session.run(command)
    assert replica.machine.applied_index == applied
    assert replica.machine.may_be_within_entry


def test_a_full_stack_while_a_plugin_wakes_is_never_a_result(monkeypatch):
    replica = Harness(Forwarder, catalog=BUNDLED)
    monkeypatch.setattr(replica.registry, "make", lambda name, version: replica.registry.make(name, version))
    with pytest.raises(Shutdown, match="maximum recursion depth"):
        replica.open().run(Forward(b""))


def test_an_import_that_fails_between_entries_refuses_only_that_request(monkeypatch):
    replica = Harness(catalog=BUNDLED)
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, replica.registry.catalog[Add.fsm].module, None)
        with pytest.raises(InvalidCommand, match=r"cannot be imported .* nothing changed"):
            replica.registry.decode(encode_message(Add("n", 1)))
    assert replica.open().run(Add("n", 1)).value == 1
    assert not replica.machine.may_be_within_entry


def test_the_import_of_a_dormant_plugin_does_not_make_its_caller_a_slow_handler(monkeypatch):
    replica, imported = Harness(Forwarder, catalog=BUNDLED), []
    monitor = replica.machine.runner.monitor = HandlerMonitor(clock_ns=lambda: len(imported) * 10**12)
    monkeypatch.setattr(
        "tauraft.server.state_machine.registry.import_late", lambda name: imported.append(name) or import_module(name)
    )
    replica.open().run(Forward(encode_message(Add("counter", 1))))
    assert imported and not monitor.slow
