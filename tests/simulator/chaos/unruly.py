"""Provides plugins that misbehave in every possible way. The KV store and the locks must be unaffected by them.

``Unruly`` raises many kinds of exception in commands, timers and queries, also after it has changed rows. It returns
and stores values that have the wrong type or exceed the size limits. It does all this identically on every replica.
Nondeterministic behaviour is in a separate plugin, ``Fickle``.
"""

from __future__ import annotations

import builtins
from typing import Any, Final

import trio

from tauraft.fsm import FSM, Command, Context, Query, Table, answers, applies
from tauraft.records import dataclass

NAME: Final = "simulator.unruly"
FICKLE: Final = "simulator.fickle"
# Some of these exceptions, such as OSError, normally indicate a problem with the host. Here the plugin raises them
# itself, so they must affect only the plugin (SAFETY 40).
FAILURES: Final = (
    "ValueError", "KeyError", "AssertionError", "RecursionError", "StopIteration", "OSError", "PermissionError", "TimeoutError",
    "BlockingIOError", "EOFError", "NotImplementedError", "UnicodeError",
)  # fmt: skip


def _fail(kind: str) -> None:
    failure: type[Exception] = getattr(builtins, kind)
    raise failure("the plugin is unruly")


@dataclass(frozen=True, slots=True)
class Fail(Command[int], fsm=NAME):
    """Changes a row, then raises the exception named ``kind``. If ``in_ns`` is set, a timer raises it that
    much later.
    """

    kind: str
    in_ns: int = 0


@dataclass(frozen=True, slots=True)
class FailToAnswer(Query[int], fsm=NAME):
    kind: str


@dataclass(frozen=True, slots=True)
class Mistype(Command[int], fsm=NAME):
    """Stores a row of the wrong type if ``in_row`` is true, and otherwise returns an answer of the wrong type."""

    in_row: bool


@dataclass(frozen=True, slots=True)
class Swallow(Command[int], fsm=NAME):
    """Returns the length of ``data``. It is used to send very large commands."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Tell(Command[bytes], fsm=NAME):
    """Returns an answer of ``size_bytes`` bytes, although the command itself is small."""

    size_bytes: int


@dataclass(frozen=True, slots=True)
class Keep(Command[int], fsm=NAME):
    """Grows one row by ``size_bytes``. A size of 0 deletes the row."""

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
    """Stores the local time at which it is applied, so that the replicas diverge below level 8."""


class Fickle(FSM, name=FICKLE, version=1):
    seen: Table[int, float]

    @applies(LookAtTheClock)
    def look(self, command: LookAtTheClock, context: Context) -> None:
        try:
            now_s = trio.current_time()
        except RuntimeError:  # at level 8, a new leader may call a handler in a helper thread
            now_s = -1.0
        self.seen[context.revision % 10] = now_s
