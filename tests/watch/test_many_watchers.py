"""Drives ``WatchService`` one log entry at a time, and checks what many watchers receive and what they cost."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random
from typing import Any

import pytest
import trio
import trio.testing

from tauraft.fsm import FSM, Command, Context, Table, applies
from tauraft.fsm.codecs.codec import compile_codec
from tauraft.protocol import Credit, Events, ToClient, Unwatch, Watch, WatchStart, decode_records, system
from tauraft.server.service import watch_service
from tauraft.server.service.watch_service import TOLD_AT_ONCE, WatchService
from tauraft.server.state_machine.batch import Item
from tests.counting import budget, lines_of
from tests.server.service.machine_replica import MachineReplica
from tests.watch.board import BOARD, NOTES, Board, Clear, Pin, PinMany

KEYS = compile_codec(str, BOARD)
UNLIMITED = 1 << 40


class Served:
    """A watch service, with one connection that records the events of each watch as (revision, key) pairs."""

    is_closed = False

    def __init__(self, *other_plugins: type[FSM]) -> None:
        self.replica = MachineReplica([Board, *other_plugins])
        self.service = WatchService(self.replica)
        self.events: dict[int, list[tuple[int, str]]] = defaultdict(list)
        self.received: dict[int, int] = defaultdict(int)
        self.messages = 0
        self._numbers, self._sequences = count(1), count(1)
        self.replica.propose([self.replica._system(system.Open(b"n", b"s", 10**12, "A", "host", 1, None))])
        self.replica._apply()
        self.service.applied()
        [self._session] = [session.id for session in self.replica.machine.sessions]

    def deliver(self, message: ToClient) -> None:
        if isinstance(message, Events):
            self.messages += 1
            self.received[message.watch] += len(message.data)
            for _, _, revision, _, _, rows in decode_records(message.data):
                self.events[message.watch] += [(revision, KEYS.decode(row[0])) for row in rows]

    def watch(
        self, low: str | None, high: str | None, credit: int = UNLIMITED, start: WatchStart = WatchStart.NOW
    ) -> int:
        number, bounds = next(self._numbers), [b"" if one is None else KEYS.encode(one) for one in (low, high)]
        self.service.watch(self, Watch(number, NOTES.full, bounds[0], bounds[1], start, b"", 0, credit))
        self.service.confirm()
        return number

    def apply(self, *commands: Command[Any]) -> None:
        """Apply the commands as one log entry, without telling the service."""
        self.replica.propose(
            [
                Item(self._session, sequence, sequence, 0, self.replica.registry.encode(command), command)
                for command, sequence in zip(commands, self._sequences, strict=False)
            ]
        )
        self.replica._apply()

    def write(self, *commands: Command[Any]) -> None:
        self.apply(*commands)
        self.service.applied()

    def catch_up(self) -> None:
        while self.service._behind:
            self.service._advance_some()


def run(story: Callable[[Served], Any]) -> Any:
    async def main() -> Any:
        return story(Served())

    return trio.run(main, clock=trio.testing.MockClock())


@pytest.mark.parametrize("seed", range(4))
def test_every_watcher_gets_its_events_once_and_in_order(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Low limits make the watchers switch often between live and behind, also in the middle of an entry."""
    for name, value in {"TOLD_AT_ONCE": 6, "MATCHES_AT_ONCE": 25, "MESSAGE_BYTES": 150, "FRAMES_A_SLICE": 3}.items():
        monkeypatch.setattr(watch_service, name, value)
    random = Random(seed)

    def key() -> str:
        return "".join(random.choices("abcd", k=random.randint(1, 2)))

    def command() -> Command[Any]:
        text = str(random.random())
        return random.choice([Pin(key(), text), Pin(key(), text), PinMany(key(), 7, text), Clear(key())])

    def story(served: Served) -> None:
        service, log = served.service, served.replica.change_log
        watches: dict[int, tuple[str | None, str | None, int]] = {}

        def expected(number: int) -> list[tuple[int, str]]:
            low, high, start = watches[number]
            return [
                (frame.revision, key)
                for frame in log.frames(start)
                for _, key, _, _ in frame.changes
                if (key == low if low and low == high else (low or "") <= key < (high or "z"))
            ]

        for _ in range(250):
            step = random.random()
            if step < 0.2 or not watches:
                one = key()
                low, high = random.choice([(one, one), (one, one + "z"), (one, key()), (None, one), (one, None)])
                watches[served.watch(low, high, random.choice([300, UNLIMITED]))] = low, high, log.end
            elif step < 0.3:
                number = random.choice(list(watches))
                service.unwatch(served, Unwatch(number))
                assert served.events[number] == expected(number)[: len(served.events[number])]
                del watches[number]
            elif step < 0.45:
                number = random.choice(list(watches))
                service.credit(served, Credit(number, served.received[number] + 2_000, served.received[number]))
            elif step < 0.5:
                service.bookmark()
            elif step < 0.6:
                served.catch_up()
            elif step < 0.7:
                service._advance_some()
            else:
                served.write(*[command() for _ in range(random.randint(1, 4))])
        for number in watches:
            service.credit(served, Credit(number, UNLIMITED, served.received[number]))
        served.catch_up()
        assert {number: served.events[number] for number in watches} == {number: expected(number) for number in watches}
        assert sum(len(served.events[number]) for number in watches) > 100

    run(story)


def watch_tenants(served: Served, tenants: int) -> None:
    for tenant in range(tenants):
        served.watch(f"tenant/{tenant}/", f"tenant/{tenant}0")
    served.catch_up()


@pytest.mark.parametrize("command", [Pin("tenant/7/a", ""), PinMany("tenant/7/", 60, "")], ids=["small", "crowded"])
def test_a_write_costs_about_the_same_beside_ten_times_as_many_other_watches(
    command: Command[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch_service, "MATCHES_AT_ONCE", 10)

    def story(tenants: int, served: Served) -> int:
        everything = served.watch(None, None)
        watch_tenants(served, tenants)
        served.apply(command)
        lines = lines_of(served.service.applied, served.catch_up)
        assert len(served.events) == 2 and served.events[everything]
        return lines

    assert run(partial(story, 400)) < budget(1.11) * run(partial(story, 40))


def test_a_write_with_many_watchers_defers_only_those_to_the_background_task() -> None:
    def story(served: Served) -> None:
        watch_tenants(served, 20)
        nested = [served.watch("a", f"b{number}") for number in range(TOLD_AT_ONCE + 1)]
        served.catch_up()
        served.write(Pin("a", ""))
        assert served.messages == 0
        assert sorted(watcher.number for watcher in served.service._behind) == nested
        served.catch_up()
        assert [len(served.events[number]) for number in nested] == [1] * len(nested)

    run(story)


def test_a_large_entry_is_not_matched_with_each_of_its_watchers_while_it_is_applied(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch_service, "MATCHES_AT_ONCE", 100)

    def story(watchers: int, served: Served) -> int:
        numbers = [served.watch("a", f"b{number}") for number in range(watchers)]
        served.catch_up()
        served.apply(*[Pin(f"a{number}", "") for number in range(100)])
        lines = lines_of(served.service.applied)
        served.catch_up()
        assert [len(served.events[number]) for number in numbers] == [100] * watchers
        return lines

    assert run(partial(story, 50)) < 2 * run(partial(story, 5))


async def test_bookmarks_reach_every_idle_watcher_in_batches() -> None:
    served, watchers = Served(), 2 * TOLD_AT_ONCE + 1
    watch_tenants(served, watchers)
    served.write(Pin("unwatched", ""))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(served.service.run)
        await trio.testing.wait_all_tasks_blocked()
        served.service.bookmark()
        assert served.messages == TOLD_AT_ONCE
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert served.messages == len(served.received) == watchers


def test_a_blocked_watcher_goes_on_when_the_watch_that_filled_its_connection_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch_service, "IN_FLIGHT_BYTES", 1_000)

    def story(served: Served) -> None:
        unread, other = served.watch("a", "a"), served.watch("b", "b")
        served.catch_up()
        served.write(Pin("a", "x" * 1_000))
        served.write(Pin("b", ""))
        served.catch_up()
        assert served.events[other] == []
        served.service.unwatch(served, Unwatch(unread))
        served.catch_up()
        assert [key for _, key in served.events[other]] == ["b"]

    run(story)


def test_a_turn_without_a_leader_costs_the_same_beside_ten_times_as_many_starting_watches() -> None:
    def story(watchers: int, served: Served) -> int:
        replica, leader = served.replica, served.replica.leader
        replica.leader, replica.read_index = None, lambda done: done(None)  # type: ignore[method-assign,assignment]
        watch_tenants(served, watchers)
        lines = lines_of(served.service.confirm)
        replica.leader = leader
        del replica.read_index
        served.service.confirm()
        served.write(Pin("tenant/1/a", ""))
        served.catch_up()
        assert len(served.events) == 1
        return lines

    assert run(partial(story, 50)) == run(partial(story, 5))


class Numbered(FSM, name=BOARD):
    notes: Table[int, str]


def test_keys_of_a_replaced_table_are_not_compared_with_those_of_its_old_type() -> None:
    def story(served: Served) -> None:
        watch_tenants(served, 3)
        everything = served.watch(None, None)
        served.replica.change_log._tables = MachineReplica([Numbered]).machine.tables
        bounds = [compile_codec(int, BOARD).encode(bound) for bound in (1, 5)]
        served.service.watch(served, Watch(99, NOTES.full, bounds[0], bounds[1], WatchStart.NOW, b"", 0, UNLIMITED))
        served.service.confirm()
        assert sorted(watcher.number for watcher in served.service._watchers_of(NOTES.full, [2])) == [everything, 99]

    run(story)


@pytest.mark.virtual_clock
async def test_a_full_connection_gets_more_events_once_its_client_reports_what_it_has_received(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watch_service, "IN_FLIGHT_BYTES", 1_000)
    served = Served()
    number = served.watch(None, None)
    for key in "ab":
        served.write(Pin(key, "x" * 1_000))
        served.catch_up()
    assert [key for _, key in served.events[number]] == ["a"]
    served.service.credit(served, Credit(number, UNLIMITED, served.received[number]))
    served.catch_up()
    assert [key for _, key in served.events[number]] == ["a", "b"]


@pytest.mark.virtual_clock
async def test_the_watches_of_a_closed_connection_end() -> None:
    served = Served()
    served.watch(None, None)
    served.catch_up()
    served.service.forget(served)
    served.write(Pin("a", ""))
    assert not served.messages and not served.service.is_any_open


@pytest.mark.virtual_clock
async def test_a_state_that_is_too_large_for_one_message_arrives_in_several(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_service, "MESSAGE_BYTES", 500)
    monkeypatch.setattr(watch_service, "MAX_EVENTS_BYTES", 1_000)
    served = Served()
    served.write(PinMany("", 20, "x" * 100))
    number = served.watch(None, None, start=WatchStart.STATE)
    served.catch_up()
    assert [int(key) for _, key in served.events[number]] == list(range(20))


@pytest.mark.virtual_clock
async def test_a_watcher_whose_table_was_missing_while_a_snapshot_loaded_gets_its_state_afterwards() -> None:
    served = Served()
    log = served.replica.change_log
    served.write(Pin("a", ""))
    number = served.watch(None, None, start=WatchStart.STATE)
    with pytest.MonkeyPatch.context() as loading:
        loading.setattr(type(log), "table", lambda self, name: None)
        served.catch_up()
    assert not served.events[number]
    log.restart(log.revision, log.now_ns)
    served.service.applied()
    served.catch_up()
    assert [key for _, key in served.events[number]] == ["a"]


@dataclass(frozen=True, slots=True)
class Draft(Command[None], fsm="acme.drafts"):
    name: str


class Drafts(FSM, name="acme.drafts", version=1):
    texts: Table[str, str]

    @applies(Draft)
    def draft(self, command: Draft, context: Context) -> None:
        self.texts[command.name] = ""


@pytest.mark.virtual_clock
async def test_a_watcher_that_catches_up_gets_no_changes_of_other_tables() -> None:
    served = Served(Drafts)
    number = served.watch(None, None)
    served.write(Draft("a"), Pin("b", ""))
    served.catch_up()
    assert [key for _, key in served.events[number]] == ["b"]


@pytest.mark.slow
def test_a_write_of_many_keys_costs_their_square_with_a_watch_on_each_but_not_with_one_on_their_prefix(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """docs/reference/client-limits.md states this limit, and the way around it."""
    monkeypatch.setattr(watch_service, "TOLD_AT_ONCE", 10)

    def story(keys: int, is_each_watched: bool, served: Served) -> int:
        served.watch("a/", "a0")
        served.write(PinMany("a/", keys, "old"))
        served.catch_up()
        if is_each_watched:
            for _, key in served.events[1]:
                served.watch(key, key)
        served.catch_up()
        served.events.clear()
        served.apply(PinMany("a/", keys, "new"))
        lines = lines_of(served.service.applied, served.catch_up)
        assert sum(map(len, served.events.values())) == keys * (1 + is_each_watched)
        return lines

    assert run(partial(story, 300, True)) > 25 * run(partial(story, 30, True))
    assert run(partial(story, 300, False)) < budget(10) * run(partial(story, 30, False))
