"""A replica that records what each command, query and timer costs: the rows that it visits and the lines that it runs."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, NamedTuple, TypeVar

from tauraft.fsm import Command, Message, Query
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.protocol.system import Close, Tick, Withdraw
from tauraft.server.state_machine.handlers.monitor import Handler
from tests.counting import lines_of
from tests.primitives.harness import SECOND_NS, Harness, Reply, SessionOf
from tests.primitives.mailer import Mailer

R = TypeVar("R")
BUNDLED: Final = [fsm for fsm in find_plugins(autoload=True).fsms if fsm.__module__.startswith("tauraft_plugins.")]


class Cost(NamedTuple):
    what: str
    rows: int
    lines: int


class Meter(Harness):
    """A replica with all bundled plugins and ``Mailer``.

    While ``costs`` is a list, each step that succeeds appends its cost.
    """

    def __init__(self) -> None:
        super().__init__(*BUNDLED, Mailer)
        self.costs: list[Cost] | None = None
        self.handled: set[Handler] = set()  # the (plugin, tag) pairs of the steps so far
        self.withdrawn: set[Handler] = set()
        self.errors: list[BaseException] = []
        self.machine.runner.monitor.observer = self
        self.machine.diagnostics.on_plugin_error = self.errors.append
        # A checkpoint hashes the rows that earlier commands have changed, so it is no cost of the current one.
        self.machine.answers.checkpoints.is_due = lambda *entry: False  # type: ignore[method-assign]

    def entering(self, handler: Handler) -> None:
        self.handled.add(handler)

    def left(self, outer: Handler | None) -> None:
        pass

    def measure(self, what: object, act: Callable[[], R]) -> R:
        # Each step has a time of its own, so that timers do not share deadlines by chance.
        self.now_ns += 1_000
        self.wall_ns += 1_000
        if isinstance(what, Message):
            self.handled.add((what.fsm, what.tag))
        if self.costs is None:
            return act()
        tables, results = list(self.machine.tables), list[R]()
        self.machine.tables.size_bytes()  # like a checkpoint, this catches up with earlier commands
        visited = sum([table.visited for table in tables])
        lines = lines_of(lambda: results.append(act()))
        assert not self.errors
        name = f"{what.fsm}/{what.tag}" if isinstance(what, Message) else str(what)
        self.costs.append(Cost(name, sum([table.visited for table in tables]) - visited, lines))
        return results[0]

    def run(self, session: SessionOf, command: Command[R]) -> R:
        """Run a command that must succeed at once."""
        return self.send(session, command).value

    def wait(self, session: SessionOf, command: Command[R], wait_s: float = 0) -> Reply[R]:
        """Run a command that must wait."""
        reply = self.send(session, command, wait_s)
        assert not reply.is_done, reply.value
        return reply

    def send(self, session: SessionOf, command: Command[R], wait_s: float = 0) -> Reply[R]:
        return self.measure(command, lambda: session.run(command, wait_s=wait_s))

    def ask(self, query: Query[R]) -> R:
        return self.measure(query, lambda: self.query(query))

    def own(self, command: Command[Any]) -> None:
        """Apply a command that replicas propose for themselves."""
        self.measure(command, lambda: self.system(command))

    def withdraw(self, session: SessionOf, reply: Reply[Any]) -> None:
        self.withdrawn.add((reply.message.fsm, reply.message.tag))
        self.handled.add((Withdraw.fsm, Withdraw.tag))
        self.measure(f"withdrawing {reply.message.fsm}/{reply.message.tag}", lambda: session.withdraw(reply))
        assert reply.is_withdrawn

    def end(self, session: SessionOf) -> None:
        """End a session whose client has received all its answers."""
        session.learn()
        self.own(Close(session.id))

    def pass_time(self, seconds: float) -> None:
        """Advance both clocks, and fire the timers that become due in one entry."""
        self.now_ns += int(seconds * SECOND_NS)
        self.wall_ns += int(seconds * SECOND_NS)
        self.own(Tick())
