"""A client whose classes differ from the cluster's gets the right values, or an error that names the difference."""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, make_dataclass
from enum import IntEnum
from types import new_class
from typing import Any, Literal

import pytest
import trio

from tauraft import errors
from tauraft.facade.delegate import Delegate
from tauraft.fsm import FSM, Command, Context, Query, Table, TableName, Ticket, answers, applies, withdraws
from tauraft.fsm.codecs.caller_types import difference, layout_of
from tauraft.fsm.codecs.resolve import schema_of
from tauraft.fsm.packing import pack_bytes
from tauraft.handle import Frame, State
from tauraft.keys import Rank
from tauraft.protocol.calls import COMPARE_TYPES
from tauraft.server.service import command_service
from tauraft.server.state_machine import levels
from tauraft.testing import MemoryCluster, SimulatedCluster
from tauraft.testing.rolling_upgrade import restart_with

POOL = "acme.pool"
SWAPPED = "field 1 of .* was 'total' and is now 'free'"


@dataclass(frozen=True)
class Usage:
    total: int
    free: int


@dataclass(frozen=True)
class Swapped:
    free: int
    total: int


@dataclass(frozen=True)
class Noted:
    total: int
    free: int
    note: str = ""


Colour: Any = IntEnum("Colour", {"RED": 1, "BLUE": 2})
Renumbered: Any = IntEnum("Renumbered", {"RED": 2, "BLUE": 1})
MoreColours: Any = IntEnum("MoreColours", {"RED": 1, "BLUE": 2, "GREEN": 3})


def message(tag: str, base: Any, *fields: Any) -> Any:
    """Return a message class as one release of the plugin declares it."""
    parent = new_class(tag, (base,))
    made = make_dataclass(tag, fields, bases=(parent,), frozen=True)
    return dataclass(frozen=True)(new_class(tag, (made,), {"fsm": POOL}))


def release(value: Any, answer: Any) -> Any:
    """Return a state machine that answers ``value`` to every message, and counts its commands."""

    class Pool(FSM, name=POOL):
        runs: Table[str, int]

        @applies(message("Take", Command[answer]))
        def take(self, command: Any, context: Context) -> Any:
            self.runs["all"] = self.runs.get("all", 0) + 1
            return value

        @answers(message("Look", Query[answer]))
        def look(self, query: Any) -> Any:
            return value

        @applies(message("Store", Command[None], ("usage", Usage), ("limit", int, field(default=1))))
        def store(self, command: Any, context: Context) -> None:
            self.runs["all"] = self.runs.get("all", 0) + 1

        @answers(message("Find", Query[int], ("usage", Usage)))
        def find(self, query: Any) -> Any:
            return query.usage.total

        @answers(message("Runs", Query[int]))
        def count(self, query: Any) -> int:
            return self.runs.get("all", 0)

    return Pool


Runs = message("Runs", Query[int])


@pytest.fixture(scope="module")
def client() -> Iterator[Any]:
    with SimulatedCluster(replicas=1, plugins=[release(Usage(8, 1), Usage)]) as cluster:
        yield cluster.client()


SENDS: dict[str, Callable[[Any, Any], Any]] = {
    "command": lambda client, answer: client.submit(message("Take", Command[answer])()),
    "query": lambda client, answer: client.query(message("Look", Query[answer])()),
    "stale query": lambda client, answer: client.query(message("Look", Query[answer])(), consistency="stale"),
    "transaction": lambda client, answer: client.transaction(message("Take", Command[answer])())[0],
    "kv transaction": lambda client, answer: client.kv.transaction(then=[message("Look", Query[answer])()]).results[0],
}


@pytest.mark.parametrize("how", SENDS)
def test_a_message_with_a_mismatched_result_type_is_refused_before_it_runs(client: Any, how: str) -> None:
    runs = client.query(Runs())
    with pytest.raises(errors.InvalidCommand, match=f"{SWAPPED}; nothing changed"):
        SENDS[how](client, Swapped)
    assert client.query(Runs()) == runs
    assert SENDS[how](client, Usage) == Usage(8, 1)
    assert SENDS[how](client, Noted) == Noted(8, 1)


def test_a_caller_in_the_members_process_is_checked_too() -> None:
    with MemoryCluster(plugins=[release(Usage(8, 1), Usage)]) as cluster:
        assert SENDS["query"](cluster, Usage) == Usage(8, 1)
        with pytest.raises(errors.InvalidCommand, match=SWAPPED):
            SENDS["query"](cluster, Swapped)


def test_a_gateway_is_checked_too() -> None:
    with MemoryCluster(plugins=[release(Usage(8, 1), Usage)]) as cluster:
        delegate = Delegate(cluster, "web", Rank.CLIENT)
        with pytest.raises(errors.InvalidCommand, match=SWAPPED):
            asyncio.run(delegate.submit(message("Take", Command[Swapped])()))
        with pytest.raises(errors.InvalidCommand, match=SWAPPED):
            asyncio.run(delegate.query(message("Look", Query[Swapped])()))


def test_the_cluster_does_not_misread_the_fields_of_a_command_or_query(client: Any) -> None:
    runs = client.query(Runs())
    with pytest.raises(errors.InvalidCommand, match=SWAPPED):
        client.submit(message("Store", Command[None], ("usage", Swapped))(Swapped(total=8, free=1)))
    with pytest.raises(errors.InvalidCommand, match=SWAPPED):
        client.query(message("Find", Query[int], ("usage", Swapped))(Swapped(total=8, free=1)))
    other_default = message("Store", Command[None], ("usage", Usage), ("limit", int, field(default=2)))
    with pytest.raises(errors.InvalidCommand, match=r"default of acme.pool/Store.limit was 1 and is now 2"):
        client.submit(other_default(Usage(8, 1)))
    assert client.query(Runs()) == runs
    client.submit(message("Store", Command[None], ("usage", Noted))(Noted(8, 1)))


def test_an_older_caller_reads_an_answer_without_the_fields_that_it_lacks() -> None:
    with SimulatedCluster(replicas=1, plugins=[release(Noted(8, 1, "busy"), Noted)]) as cluster:
        client = cluster.client()
        assert [send(client, Usage) for send in SENDS.values()] == [Usage(8, 1)] * len(SENDS)


def test_an_answer_that_uses_an_addition_names_it_and_says_whether_the_command_ran() -> None:
    with SimulatedCluster(replicas=1, plugins=[release(MoreColours.GREEN, MoreColours)]) as cluster:
        client = cluster.client()
        with pytest.raises(errors.InvalidCommand, match="no longer has the enum member GREEN"):
            SENDS["query"](client, Colour)
        for how in ("command", "transaction", "kv transaction"):
            with pytest.raises(errors.PluginMissing, match=r"has taken effect.*the enum member GREEN") as lost:
                SENDS[how](client, Colour)
            assert lost.value.outcome == "unknown"
        assert client.query(Runs()) == 2


@pytest.mark.parametrize(
    ("members", "callers", "named"),
    [
        (tuple[Usage, ...], tuple[Swapped, ...], "was 'total' and is now 'free'"),
        (dict[Usage, int], dict[Swapped, int], "was 'total' and is now 'free'"),
        (Usage | None, Swapped | None, "was 'total' and is now 'free'"),
        (Colour, Renumbered, "the value of BLUE in x was 2 and is now 1"),
        (Literal[Colour.RED, Colour.BLUE], Literal[Renumbered.RED, Renumbered.BLUE], "the value of RED in x was 1"),
        (Colour | None, int | None, "was an enum (BLUE, RED) and is now int"),
        (MoreColours, Colour, ""),
        (int | None, int, ""),
        (Usage, Any, ""),
    ],
)
def test_layouts_differ_only_if_a_value_could_be_misread(members: Any, callers: Any, named: str) -> None:
    found = difference(layout_of(schema_of(members)), layout_of(schema_of(callers)), "x")
    assert named in found
    assert bool(found) == bool(named)


@pytest.mark.parametrize("layout", [b"\xc1", pack_bytes([["record", 5], {}]), pack_bytes([[], {}])])
def test_a_malformed_layout_counts_as_a_difference(layout: bytes) -> None:
    assert "malformed" in difference(layout_of(schema_of(Usage)), layout, "x")


def test_malformed_layouts_are_refused_and_the_connection_goes_on(client: Any) -> None:
    for arguments in ({}, {"layouts": b"\xc1"}, {"layouts": pack_bytes([[1, 2, 3, 4]])}):
        with pytest.raises(errors.InvalidCommand, match=COMPARE_TYPES):
            client._caller.call(COMPARE_TYPES, arguments, None)
    assert SENDS["query"](client, Usage) == Usage(8, 1)


def test_layouts_are_sent_once_and_never_for_bundled_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    calls, compare = [], command_service.compare_types
    monkeypatch.setattr(command_service, "compare_types", lambda *given: calls.append(1) or compare(*given))
    with SimulatedCluster(replicas=1, plugins=[release(Usage(8, 1), Usage)]) as cluster:
        client = cluster.client()
        client.kv.put("k", b"v")
        client.kv.transaction()
        assert not calls
        for _ in range(3):
            client.query(Runs())
        assert len(calls) == 1


def gate(colour: Any) -> Any:
    """Return a state machine whose command ``Wait`` is answered with RED by a timer, 5 s later."""
    wait, open_ = message("Wait", Command[colour]), message("Open", Command[None])

    class Gate(FSM, name=POOL):
        waiter: Table[int, Ticket[Any]]

        @applies(wait)
        def wait_(self, command: Any, context: Context) -> Any:
            self.waiter[0] = context.wait(wait)
            context.schedule("open", context.now_ns + 5 * 10**9, open_())
            return self.waiter[0]

        @withdraws(wait)
        def leave(self, command: Any, ticket: Any, context: Context) -> None:
            pass

        @applies(open_)
        def open_it(self, command: Any, context: Context) -> None:
            context.answer(self.waiter[0], colour.RED)

    return Gate


@pytest.mark.usefixtures("old_levels")
def test_a_waiting_command_is_not_misread_after_a_reconnect_to_a_member_with_other_code(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(levels, "NEWEST", levels.LOGS_EFFECTS - 1)  # later levels refuse to start with such an edit
    with SimulatedCluster(replicas=1, plugins=[gate(Colour)]) as cluster:
        client, node = cluster.client(), cluster.world.nodes[0]

        async def edit_and_restart() -> None:
            await trio.sleep(1)
            await restart_with(node, (gate(Renumbered),))

        engine = cluster._running()
        engine.post(lambda _: engine.spawn(edit_and_restart, lambda result, error: None), None)
        with pytest.raises(errors.PluginMissing, match=r"has taken effect.*the value of BLUE"):
            client.submit(message("Wait", Command[Colour])(), timeout=60)


# Watches.


@dataclass(frozen=True)
class Join(Command[None], fsm=POOL):
    free: int


class First(FSM, name=POOL):
    workers: Table[str, Usage]
    by_usage: Table[tuple[int, int], int]

    @applies(Join)
    def join(self, command: Join, context: Context) -> None:
        self.workers["w"] = Usage(total=8, free=command.free)


class Second(First, version=2, drops=("workers", "by_usage")):
    workers: Table[str, Swapped]  # type: ignore[assignment]
    by_usage: Table[str, int]  # type: ignore[assignment]

    def upgrade(self, from_version: int, context: Context) -> None:
        for name, row in context.read(First).workers.items():
            self.workers[name] = swapped(row)
        self.by_usage["all"] = 1

    def join(self, command: Join, context: Context) -> None:
        self.workers["w"] = Swapped(total=8, free=command.free)
        self.by_usage["all"] = command.free


def swapped(row: Usage) -> Swapped:
    return Swapped(total=row.total, free=row.free)


OLD, NEW = TableName(POOL, "workers", str, Usage), TableName(POOL, "workers", str, Swapped)
BOTH = NEW.or_earlier(Usage, swapped)


def last_row(event: Frame[str, Any] | State[str, Any]) -> Any:
    return event.rows[-1][1] if isinstance(event, State) else event.changes[-1].new


def test_an_old_watch_reads_what_came_before_an_upgrade_and_then_names_the_difference() -> None:
    with SimulatedCluster(plugins=[First]) as cluster:
        client = cluster.client()
        with client.watch(OLD) as watch:
            client.submit(Join(1))
            cluster.upgrade([First, Second])
            assert last_row(watch.next(5)) == Usage(8, 1)
            with pytest.raises(errors.InvalidCommand, match="field 1 of workers was 'free' and is now 'total'"):
                while last_row(watch.next(5)) == Usage(8, 1):
                    pass


def test_a_watch_with_an_earlier_row_type_yields_the_new_type_before_and_after_the_upgrade() -> None:
    with SimulatedCluster(plugins=[First]) as cluster:
        client = cluster.client()
        client.submit(Join(1))
        with (
            client.watch(NEW, with_state=True) as watch,
            pytest.raises(errors.InvalidCommand, match=f"{SWAPPED}.*or_earlier"),
        ):
            watch.next(5)
        with client.watch(BOTH, key="w", with_state=True) as watch:
            client.submit(Join(2))
            cluster.upgrade([First, Second])
            client.submit(Join(3))
            seen = [last_row(watch.next(5))]
            while seen[-1].free != 3:
                seen.append(last_row(watch.next(5)))
        assert list(dict.fromkeys(seen)) == [Swapped(total=8, free=free) for free in (1, 2, 3)]


def test_a_watch_with_only_the_new_type_gets_events_from_the_upgrade_on() -> None:
    with SimulatedCluster(plugins=[First]) as cluster:
        client = cluster.client()
        with client.watch(NEW, with_state=True) as watch:
            cluster.upgrade([First, Second])
            client.submit(Join(1))
            while isinstance(event := watch.next(5), State) and not event.rows:
                pass
            assert last_row(event) == Swapped(total=8, free=1)


def test_a_watch_on_a_range_ends_when_an_upgrade_changes_the_key_type_and_the_member_goes_on() -> None:
    with SimulatedCluster(plugins=[First]) as cluster:
        leader = cluster.leader
        assert leader is not None
        # Version 2 becomes active while the client is connected to a member that has already restarted.
        cluster.upgrade([First, Second], replicas=[leader])
        client = cluster.client(leader)
        with client.watch(TableName(POOL, "by_usage", tuple[int, int], int), low=(1, 1)) as watch:
            cluster.upgrade([First, Second], replicas={0, 1, 2} - {leader})
            client.submit(Join(1))
            with pytest.raises(errors.InvalidCommand, match=r"the key was str and is now tuple\[int, int\]"):
                watch.next(5)


def test_a_watch_on_a_key_that_the_member_would_misread_fails_at_once() -> None:
    class Ranks(FSM, name=POOL):
        ranks: Table[Colour, int]

    with SimulatedCluster(replicas=1, plugins=[Ranks]) as cluster:
        watch = cluster.client().watch(TableName(POOL, "ranks", Renumbered, int), key=Renumbered.RED)
        with pytest.raises(errors.InvalidCommand, match="the value of BLUE in the key of ranks"), watch:
            pass
