"""A plugin that does everything wrong that a plugin can do, for the workload: kv and locks beside it must not notice.

It raises whatever Python has, in commands, timers and queries, after it has changed rows; it answers and keeps what is not of the declared
type, and what is larger than anything may be.  All of it is the same on every replica; what is not is in a plugin of its own.
"""

from __future__ import annotations

import builtins
from typing import Any, Final

import trio

from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies
from tauraft.records import dataclass

NAME: Final = "simulator.unruly"
FICKLE: Final = "simulator.fickle"
# What stands for the machine's own trouble in other places (SAFETY 40) is among them: here the plugin raised it by name.
FAILURES: Final = (
    "ValueError", "KeyError", "AssertionError", "RecursionError", "StopIteration", "OSError", "PermissionError", "TimeoutError",
    "BlockingIOError", "EOFError", "NotImplementedError", "UnicodeError",
)  # fmt: skip


def _fail(kind: str) -> None:
    failure: type[Exception] = getattr(builtins, kind)
    raise failure("the plugin is unruly")


@dataclass(frozen=True, slots=True)
class Fail(Command[int], fsm=NAME):
    """Changes a row, then raises ``kind``; ``in_ns``: not now, but in a timer."""

    kind: str
    in_ns: int = 0


@dataclass(frozen=True, slots=True)
class FailToAnswer(Query[int], fsm=NAME):
    kind: str


@dataclass(frozen=True, slots=True)
class Mistype(Command[int], fsm=NAME):
    """Keeps a row, or gives an answer, that has not its type."""

    in_row: bool


@dataclass(frozen=True, slots=True)
class Swallow(Command[int], fsm=NAME):
    """Answers how long ``data`` is: a command as large as one can be."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Tell(Command[bytes], fsm=NAME):
    """An answer of that size, from a command of a few bytes."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class Keep(Command[int], fsm=NAME):
    """Lets one row grow by ``size_bytes``; 0 removes it."""

    size_bytes: int


class Unruly(FSM, name=NAME, version=1):
    marks: Table[str, int]
    rows: Table[str, bytes]

    @applies(Fail)
    def fail(self, command: Fail, context: Context) -> int:
        self.marks["failed"] = self.marks.get("failed", 0) + 1
        if command.in_ns:
            context.schedule(command.kind, context.now_ns + command.in_ns, Fail(command.kind))
            return 0
        _fail(command.kind)
        return 0

    @answers(FailToAnswer)
    def fail_to_answer(self, query: FailToAnswer) -> int:
        _fail(query.kind)
        return 0

    @applies(Mistype)
    def mistype(self, command: Mistype, context: Context) -> int:
        wrong: Any = ["no", {"number": object()}]
        if command.in_row:
            self.marks["wrong"] = wrong
            return 0
        return wrong  # type: ignore[no-any-return]

    @applies(Swallow)
    def swallow(self, command: Swallow, context: Context) -> int:
        return len(command.data)

    @applies(Tell)
    def tell(self, command: Tell, context: Context) -> bytes:
        return bytes(command.size_bytes)

    @applies(Keep)
    def keep(self, command: Keep, context: Context) -> int:
        if not command.size_bytes:
            self.rows.pop("one", None)
            return 0
        self.rows["one"] = self.rows.get("one", b"") + bytes(command.size_bytes)
        return len(self.rows["one"])


@dataclass(frozen=True, slots=True)
class LookAtTheClock(Command[None], fsm=FICKLE):
    """Keeps what the clock says where and when it is applied: each replica has another state."""


class Fickle(FSM, name=FICKLE, version=1):
    seen: Table[int, float]

    @applies(LookAtTheClock)
    def look(self, command: LookAtTheClock, context: Context) -> None:
        self.seen[context.revision % 10] = trio.current_time()
