"""The rules that ``check_fsm`` enforces after each step, and the exception for a broken rule.

The rule ``hash-order`` needs other processes, and is in ``hash_order.py``.
"""

from __future__ import annotations

import copy
import gc
import random
import sys
import types
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final

from tauraft.fsm import FSM, Ticket
from tauraft.fsm.declarations.attributes import declared_migrations, own_indexes, warn_of_state
from tauraft.fsm.declarations.unsent import check_truth_test
from tauraft.fsm.methods import functions_of
from tauraft.protocol import AnswerKind
from tauraft.server.state_machine import Registry, TimerUnits
from tauraft.testing.fsm_player import Effects, Install, Player, Replica, Step, Upgrade
from tauraft.testing.fsm_values import facts_in


class FSMViolation(AssertionError):
    """A state machine broke a rule of ``check_fsm``. The message lists the steps that reproduce it.

    ``rule`` is one of these names:

    - ``clock``, ``random``, ``io``: A handler read a clock, drew a random number without ``context.random``, or did
      I/O.
    - ``state``: A handler changed an attribute or a global variable. All state must be in tables.
    - ``undo``: A waiting caller gave up, but its ticket was not removed from a table.
    - ``determinism``: A second replica got different answers or rows from the same commands, or the function of an
      index gave different values for the same row.
    - ``snapshot``: A replica that was restored from a snapshot got different answers or rows.
    - ``hash-order``: A result depends on the iteration order of a set, or on the local time zone.
    - ``declaration``: A field or table is declared in a way that would lose data, so a cluster would refuse the plugin.
      This rule also covers a migration, an ``upgrade`` method or an index that would have no effect.
    - ``released``: The code of the version differs from its copy in the file ``released``, or that file is missing or
      unusable.
    - ``unreached``: A handler never succeeded, and ``unreached="raise"`` was passed. Handlers include timers,
      ``@withdraws``, ``@session_ended``, ``@migrates`` and ``upgrade``.
    """

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(f"{rule}: {message}")
        self.rule = rule


def violation(rule: str, message: str, steps: Sequence[Step]) -> FSMViolation:
    return FSMViolation(rule, message + "".join(f"\n  {step}" for step in steps if not isinstance(step, Install)))


class Referee:
    """Plays steps with ``player`` and raises ``FSMViolation`` at the first one that breaks a rule.

    Some rules are checked by replaying the steps on extra replicas, which must get the same answers and rows as
    ``player.replica``. ``registry`` supplies the plugins for those extra replicas.

    Call ``finish`` after the last step.
    """

    def __init__(self, player: Player, registry: Registry) -> None:
        self._player, self._registry = player, registry
        self._restored = player.replica.restored(registry)
        self._instances = self._running_instances()
        self._memories = list(map(_Memory, self._instances))

    def play(self, step: Step) -> Effects:
        player, replica = self._player, self._player.replica
        start = len(replica.inputs)
        if isinstance(step, Upgrade) and declared_migrations(step.fsm):  # this step migrates the first rows
            self._memories.append(_Memory(self._registry.make(step.fsm.fsm_name, step.fsm.version)))
        with _CallWatch() as watch:
            effects = player.play(step)
        if watch.caught is not None:
            rule, function = watch.caught
            raise self._violation(rule, f"a handler called {function}; {_REMEDIES[rule]}.")
        for memory in self._memories:
            if changed := memory.changed():
                raise self._violation("state", f"a handler changed {changed}; keep all state in tables.")
        if (instances := self._running_instances()) != self._instances:
            self._instances, self._memories = instances, list(map(_Memory, instances))
        self._check_indexes()
        if not player.is_migrating:  # a migration postpones the calls of @withdraws handlers
            self._check_tickets()
        self._restored.replay(replica.inputs[start:])
        if (self._restored.results, self._restored.state) != (replica.results[start:], replica.state):
            # First check a replica that replays from the start. If it differs too, the snapshot is not the cause.
            self.finish()
            raise self._violation(
                "snapshot",
                "a replica that was restored from a snapshot got different answers or rows; keep all state in tables.",
            )
        self._restored = self._restored.restored(self._registry)
        return effects

    def finish(self) -> None:
        replica, second = self._player.replica, Replica(self._registry)
        second.replay(replica.inputs)
        if (second.results, second.state) != (replica.results, replica.state):
            raise self._violation("determinism", "a second replica got different answers or rows from the same steps.")

    def _violation(self, rule: str, message: str) -> FSMViolation:
        return violation(rule, message, self._player.steps)

    def _running_instances(self) -> list[FSM]:
        """Return the active state machines under test, and the version to which one of them is being migrated."""
        machine = self._player.replica.machine
        active = [fsm for fsm in machine.active_fsms() if fsm.fsm_name not in self._player.later]
        return [*active, *([machine.successor.new] if machine.successor else [])]

    def _check_indexes(self) -> None:
        for fsm in self._instances:
            for name, index in own_indexes(fsm).items():
                if not index.matches_rows():
                    raise self._violation(
                        "determinism",
                        f"the function of the index {name} gave different values for the same row; it must depend on "
                        "nothing but the row.",
                    )

    def _check_tickets(self) -> None:
        """Check that no row still contains the ``Ticket`` of a command that waited and was then withdrawn."""
        machine = self._player.replica.machine
        for table in machine.tables:
            for fact in facts_in(tuple(table.rows.items())):
                ticket = fact.value
                if not isinstance(ticket, Ticket) or (ticket.session, ticket.sequence) in self._player.acknowledged:
                    continue
                session = machine.sessions.get(ticket.session)
                answer = None if session is None else session.answers.get(ticket.sequence)
                if session is None or (answer is not None and answer.kind is AnswerKind.WITHDRAWN):
                    raise self._violation(
                        "undo",
                        "a command has stopped waiting, but its Ticket from context.wait() is still in a row of "
                        f"{table.name}; remove the Ticket in a @withdraws handler.",
                    )


class _Memory:
    """A copy of the instance attributes, class attributes and globals, used to detect state kept outside tables."""

    def __init__(self, instance: FSM) -> None:
        fsm = type(instance)
        self._places: list[tuple[str, Callable[[], Any]]] = [
            (f"an attribute of {fsm.__name__}", partial(_copy_plain, vars(instance))),
            (f"a class attribute of {fsm.__name__}", partial(_copy_plain, vars(fsm))),
        ]
        for handler in functions_of(fsm):
            for name in sorted(handler.__globals__.keys() & handler.__code__.co_names):
                self._places.append((f"the global {name}", partial(_copy_global, handler.__globals__, name)))
        self._before = [read() for _, read in self._places]

    def changed(self) -> str:
        """Return the name of the first attribute or global that a handler has changed, or an empty string."""
        for (place, read), before in zip(self._places, self._before, strict=True):
            if read() != before:
                return place
        return ""


def _copy_global(values: Mapping[str, Any], name: str) -> dict[str, Any]:
    return _copy_plain({name: values.get(name)})


def _copy_plain(values: Mapping[str, Any]) -> dict[str, Any]:
    """Take a snapshot of ``values``, to be compared with a later snapshot to detect changes.

    Only values of plain built-in types are included. Another object might compare unequal to its own copy, and so look
    changed when it is not.
    """
    plain = (bool, int, float, str, bytes, list, dict, set, bytearray, type(None))
    return {
        name: repr(value) if isinstance(value, dict | list | float) else copy.copy(value)
        for name, value in values.items()
        if isinstance(value, plain) and not name.startswith("__")
    }


class _Forbidden(BaseException):
    """Aborts a handler before it makes a forbidden call."""


class _CallWatch:
    """A profile hook that catches the first call of a C function that reads a clock, draws randomness or does I/O."""

    def __init__(self) -> None:
        self.caught: tuple[str, str] | None = None  # the rule and the function
        self._before: Any = None
        self._was_collecting = False

    def __enter__(self) -> _CallWatch:
        self._before, self._was_collecting = sys.getprofile(), gc.isenabled()
        # The garbage collector runs unrelated finalizers and callbacks, which would be blamed on the handler.
        gc.disable()
        sys.setprofile(self._profile)
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> bool:
        sys.setprofile(self._before if callable(self._before) else None)
        if self._was_collecting:
            gc.enable()
        return kind is _Forbidden

    def _profile(self, frame: types.FrameType, event: str, called: Any) -> None:
        if event != "c_call" or self.caught is not None:
            return
        rule = _rule_against(called)
        if rule is not None and not _is_exempt(frame):
            self.caught = (rule, getattr(called, "__qualname__", repr(called)))
            raise _Forbidden


_REMEDIES: Final = {
    "clock": "clocks differ between replicas, so use context.wall_time or context.now_ns",
    "random": "random numbers differ between replicas, so use context.random",
    "io": "every replica runs each handler, and again after a restart, so do I/O in the caller",
}
_CLOCKS = frozenset(
    {"time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "process_time",
     "process_time_ns", "thread_time", "clock_gettime", "clock_gettime_ns", "localtime", "gmtime", "sleep", "ctime"}
)  # fmt: skip
_IO_MODULES = frozenset({"_io", "posix", "nt", "_socket", "_thread", "_posixsubprocess", "select", "fcntl", "_sqlite3"})
_HARMLESS = frozenset({"fspath", "get_ident", "allocate_lock", "RLock"})
_WARNINGS: Final = (warn_of_state.__code__, check_truth_test.__code__, TimerUnits.check.__code__)
_SHARED_RANDOM: Any = vars(random)["_inst"]  # the generator behind random.random() and its siblings


def _rule_against(called: Any) -> str | None:
    module, name = getattr(called, "__module__", None), getattr(called, "__name__", "")
    owner = getattr(called, "__self__", None)
    if module == "time" and name in _CLOCKS:
        return "clock"
    if name in ("now", "utcnow", "today") and getattr(owner, "__module__", "") == "datetime":
        return "clock"
    if name in ("urandom", "getrandom") or owner is _SHARED_RANDOM or (name == "generate_time_safe" or name == "uuid4"):
        return "random"
    if called in (open, print, input):
        return "io"
    if module in _IO_MODULES and name not in _HARMLESS:
        return "io"
    return None


def _is_exempt(caller: types.FrameType) -> bool:
    """Return whether a forbidden call is allowed after all, because the handler's own code did not make it.

    There are three such cases:

    - The apply engine (``tauraft.server.state_machine``) reads a clock to time the handler.
    - An import inside the handler reads files, possibly through hooks such as pytest's. This is harmless, because every
      replica gets the same module.
    - tauraft looks for a likely mistake of the handler, or logs a warning about one. A changed attribute is reported
      separately as a ``state`` violation.
    """
    if caller.f_globals.get("__name__", "").startswith("tauraft.server.state_machine."):
        return True
    frame: types.FrameType | None = caller
    while frame is not None and frame.f_code is not Referee.play.__code__:
        if frame.f_code.co_filename.startswith("<frozen importlib") or frame.f_code in _WARNINGS:
            return True
        frame = frame.f_back
    return False
