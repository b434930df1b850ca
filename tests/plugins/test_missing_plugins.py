"""Tests that starting without a required plugin fails at once, with an error that names the plugin."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import Any

import pytest

from tauraft import Cluster, PluginMissing
from tauraft.fsm import FSM, Command, Context, Table, applies


@dataclass(frozen=True, slots=True)
class Add(Command[int], fsm="test.missing"):
    name: str


class Tally(FSM, name="test.missing", version=1):
    sums: Table[str, int]

    @applies(Add)
    def add(self, command: Add, context: Context) -> int:
        self.sums[command.name] = self.sums.get(command.name, 0) + 1
        return self.sums[command.name]


@pytest.mark.slow
@pytest.mark.parametrize("with_snapshot", [False, True])
def test_a_start_without_an_active_plugin_fails_at_once_and_names_it(tmp_path: Path, with_snapshot: bool) -> None:
    def cluster(*plugins: type[FSM]) -> Cluster:
        return Cluster("/raft/a", data_dir=tmp_path / "a", force_bootstrap=True, preset="local", plugins=plugins)

    with cluster(Tally) as first:
        assert first.submit(Add("a")) == 1
        if with_snapshot:
            first.snapshot()
    lacking = cluster()
    with pytest.raises(PluginMissing, match=r"test\.missing version 1"):
        lacking.start()  # no timeout: the error must not depend on one
    with cluster(Tally) as again:
        assert again.submit(Add("a")) == 2


@dataclass(frozen=True, slots=True)
class Take(Command[int], fsm="test.seats"):
    seat: int
    person: str


@dataclass(frozen=True, slots=True)
class TakeFor(Command[int], fsm="test.seats", tag="Take"):
    seat: int
    guest: str


class Kind(Enum):
    WINDOW = "window"


class Renamed(Enum):
    WINDOW = "by the window"


@dataclass(frozen=True, slots=True)
class Seat:
    person: str
    kind: Kind


@dataclass(frozen=True, slots=True)
class RenamedSeat:
    person: str
    kind: Renamed


@dataclass(frozen=True, slots=True)
class StrictSeat(Seat):
    def __post_init__(self) -> None:
        if len(self.person) < 5:
            raise ValueError("too short")


def seats(message: Any, row: type[Any], kind: Enum = Kind.WINDOW) -> type[FSM]:
    """Build a state machine from these types. It is always version 1, so two calls simulate an edit in place."""

    @applies(message)
    def take(self: Any, command: Any, context: Context) -> int:
        self.taken[command.seat] = row(getattr(command, "person", ""), kind)
        return int(command.seat)

    parts = {"__annotations__": {"taken": Table[int, row]}, "take": take}  # type: ignore[valid-type]
    made: type[FSM] = type(FSM)("Seats", (FSM,), parts, name="test.seats", version=1)
    return made


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changed", "with_snapshot", "level", "said"),
    [
        (
            lambda: seats(TakeFor, Seat),
            False,
            2,
            "If you changed the fields of the command's class in the plugin's source code, undo that change",
        ),
        (
            lambda: seats(Take, RenamedSeat, Renamed.WINDOW),
            True,
            2,
            "'window' is not a valid Renamed.*Undo the edit to that class, make the change in a new version 2",
        ),
        (lambda: seats(Take, StrictSeat), True, 3, "ValueError: too short.*Undo the edit to that class"),
        (lambda: seats(TakeFor, Seat), False, 3, "Take has the new field 'guest' without a default. Undo the edit"),
        (
            lambda: seats(Take, RenamedSeat, Renamed.WINDOW),
            True,
            3,
            "WINDOW .* was 'window' and is now .* Undo the edit",
        ),
    ],
    ids=[
        "a field renamed",
        "an enum's value renamed",
        "a class that refuses more",
        "stored schema of a command",
        "stored schema of a row",
    ],
)
@pytest.mark.usefixtures("old_levels")
def test_a_start_with_a_class_edited_in_place_fails_and_says_which_edit_to_undo(
    tmp_path: Path, changed: Callable[[], type[FSM]], with_snapshot: bool, level: int, said: str
) -> None:
    """The error must not claim that the snapshot is corrupt, or that the other members run a newer release.

    An operator who believed that would move intact data out of the way.
    """

    def cluster(plugin: type[FSM]) -> Cluster:
        return Cluster(
            "/raft/a", data_dir=tmp_path / "a", force_bootstrap=True, preset="local", plugins=[plugin], max_level=level
        )

    with cluster(seats(Take, Seat)) as first:
        first.submit(Take(1, "ann"))
        if with_snapshot:
            first.snapshot()
    with pytest.raises(PluginMissing, match=said):
        cluster(changed()).start()
    with cluster(seats(Take, Seat)) as again:
        assert again.sql("SELECT person FROM test_seats_taken")[0][0] == "ann"
