"""Records which parts of a state machine ``check_fsm`` reached, and builds the ``FSMReport``.

``Coverage.observe`` wraps the handlers of one FSM instance. The wrappers count how each call ended and trace the lines
that it ran. They do not change what a handler returns or raises.
"""

from __future__ import annotations

import os
import sys
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial, update_wrapper
from itertools import groupby
from types import CodeType, FrameType
from typing import Any, Final

from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm import FSM, Message, Query, Ticket
from tauraft.fsm.codecs.payloads import encode_answer
from tauraft.fsm.declarations.attributes import DECLARED_MIGRATIONS, declared_migrations
from tauraft.fsm.declarations.migrations import DeclaredMigration
from tauraft.records import loads_old_pickles
from tauraft.server.state_machine import NotYet, RefusedTimer, describe_rows, migrations_from

MAX_REASON_CHARS: Final = 120
_UPGRADE: Final = "upgrade"
_HOW_TO_REACH: Final = (
    "if a handler needs earlier commands to succeed, pass them as scenario=[...]. If it needs particular values, pass "
    "samples="
)
_WHY_INVALID: Final = (
    "'invalid-command' usually means that a handler runs or schedules a message of another plugin. check_fsm has only "
    "this state machine, those in its reads= and the bundled ones, so test such a handler on a MemoryCluster"
)


class _WithNotes:
    """Gives a report room for lines that are only printed.

    They may describe correct behaviour. They are neither gaps nor fields, because users' tests compare both.
    """

    __slots__ = ("_notes",)


def notes_of(report: FSMReport) -> list[str]:
    return getattr(report, "_notes", [])


@loads_old_pickles
@dataclass(frozen=True, slots=True)
class FSMReport(_WithNotes):
    """What ``check_fsm`` reached and what it did not. Code that never ran was not checked.

    ``str(report)`` describes the gaps, one per line, and the timers that were refused. Handlers are named as follows:
    a command or query by its class (``"Confirm"``), and the others as ``"@withdraws(Take)"``,
    ``"@session_ended(method)"``, ``"@migrates(table)"`` and ``"upgrade"``.

    Attributes:
        fsm: The name of the state machine's class.
        reached: The handlers that succeeded at least once. A command that waits succeeds when it gets its answer.
        unreached: The handlers that never succeeded, each with the reason.
        missed_lines: The lines that never ran, by function. This covers the functions that were called at least once
            and are defined in the same file as the state machine or one of its handlers.
        crashes: The handlers that raised something other than ``Refused``, each with the first such exception.
            ``"the upgrade"`` stands for any other failed upgrade, such as a migration that returns a key twice.
        rows: The number of rows in each table as ``(before, after)``, for the upgrade that began with the most rows.
            This is empty unless an upgrade from ``upgrade_from`` succeeded. ``str(report)`` ends with these numbers.
    """

    fsm: str
    reached: tuple[str, ...]
    unreached: Mapping[str, str]
    missed_lines: Mapping[str, tuple[int, ...]]
    crashes: Mapping[str, str]
    rows: Mapping[str, tuple[int, int]] = field(default_factory=dict)

    def gaps(self, max_functions: int | None = None) -> list[str]:
        """Describe each handler that never succeeded or that crashed, and each function that ran only in part.

        ``max_functions`` limits how many of those functions are listed.
        """
        functions = [f"{name} never ran {_describe_lines(lines)}" for name, lines in self.missed_lines.items()]
        if max_functions is not None and len(functions) > max_functions + 1:
            more = len(functions) - max_functions
            functions[max_functions:] = [
                f"{more} more functions ran only in part; print the returned report to see them"
            ]
        return [
            *(f"{name} {why}" for name, why in self.unreached.items()),
            *(f"{name} crashed with {error}" for name, error in self.crashes.items() if name not in self.unreached),
            *functions,
        ]

    def __str__(self) -> str:
        lines = self.gaps() or ["every handler succeeded at least once"]
        lines += notes_of(self)
        lines += [describe_rows(self.rows)] if self.rows else []
        return "\n".join(f"{self.fsm}: {line}" for line in lines)


class _Tally:
    """Counts how the calls of one handler ended. ``if_never_called`` is the reason to report if it was not called."""

    def __init__(self, name: str, if_never_called: str) -> None:
        self.name = name
        self.if_never_called = if_never_called
        self.returns = self.waits = 0  # calls that returned a result, and calls that returned a ticket
        self.answers = 0  # answers that sessions received, including those that came after a wait
        self.failures: Counter[str] = Counter()
        self.crash = ""

    @property
    def has_succeeded(self) -> bool:
        return self.returns + self.answers > 0

    def why_unreached(self) -> str:
        if self.waits:
            return f"never succeeded: it waited {_times(self.waits)} and was never answered with a value"
        if self.failures:
            reasons = [f"{reason} ({_times(count)})" for reason, count in self.failures.most_common(2)]
            return f"never succeeded: {'; '.join(reasons)}"
        return f"never ran: {self.if_never_called}"


class Coverage:
    """Collects the coverage of ``fsm`` over all the sequences of one check."""

    def __init__(self, fsm: type[FSM], upgrade_from: type[FSM] | None = None) -> None:
        self._fsm = fsm
        self._tallies: dict[str, _Tally] = {}
        self._names: dict[tuple[str, Any], str] = {}  # handler names, keyed by (role, message class or function)
        self._lines: dict[CodeType, set[int]] = {}  # the lines that ran, by function
        self._first_callers: dict[CodeType, str] = {}  # the handler through which each function was first reached
        modules = [sys.modules.get(kind.__module__) for kind in fsm.__mro__ if kind is not FSM]
        self._files = {getattr(module, "__file__", None) for module in modules}
        self._fileless = {kind.__module__ for kind in fsm.__mro__ if _has_no_file(kind.__module__)}
        self._upgrade_failure = ""
        self._refused_timers: dict[str, RefusedTimer] = {}  # the first of each command
        self._rows: Mapping[str, tuple[int, int]] = {}
        for kind in fsm.messages():
            why = "no timer with this command fired" if kind.by_timer else "it was never sent; raise examples="
            self._expect("message", kind, kind.__name__, why)
            if fsm.withdraw_handler(kind) is not None:
                why = f"no {kind.__name__} was waiting or granted when its caller gave up"
                self._expect("withdraws", kind, f"@withdraws({kind.__name__})", why)
        for handler in fsm.session_ended_handlers():
            self._expect("session_ended", handler, f"@session_ended({handler.__name__})", "no session ended")
        if fsm.upgrade is not FSM.upgrade:
            self._expect(_UPGRADE, None, _UPGRADE, "pass the previous version as upgrade_from=")
        used = migrations_from(fsm, upgrade_from) if upgrade_from else []
        for migration in used or declared_migrations(fsm):
            why = f"pass {migration.previous.__name__} as upgrade_from="
            if used:
                why = "no upgrade reached a row of that table; add rows with scenario="
            self._expect("migrates", migration, f"@migrates({migration.source})", why)

    def _expect(self, role: str, subject: Any, name: str, if_never_called: str) -> None:
        if name in self._tallies:  # two classes of the same name, from different modules, or one table's versions
            name = f"{name} ({subject.previous.__name__ if role == 'migrates' else subject.tag})"
        self._names[role, subject] = name
        self._tallies[name] = _Tally(name, if_never_called)

    def _tally(self, role: str, subject: Any) -> _Tally:
        """Return the call statistics of a handler. For another state machine's message, return a throwaway object."""
        name = self._names.get((role, subject))
        return _Tally("", "") if name is None else self._tallies[name]

    @property
    def progress(self) -> int:
        """A number that grows whenever a new line runs or a handler succeeds for the first time."""
        return sum(map(len, self._lines.values())) + sum(tally.has_succeeded for tally in self._tallies.values())

    def has_succeeded(self, kind: type[Message[Any]]) -> bool:
        return kind.fsm != self._fsm.fsm_name or self._tally("message", kind).has_succeeded

    def keep_successes(self, earlier: Coverage) -> None:
        """Add the successful calls of an earlier search of the same state machine, and the lines that it reached."""
        for name, tally in earlier._tallies.items():
            self._tallies[name].returns += tally.returns
            self._tallies[name].answers += tally.answers
        for code, lines in earlier._lines.items():
            self._lines.setdefault(code, set()).update(lines)
            self._first_callers.setdefault(code, earlier._first_callers[code])

    def note_unsendable(self, kind: type[Message[Any]], error: BaseException) -> None:
        """Record that no valid message of this class could be generated."""
        why = f"no valid {kind.__name__} could be generated ({_describe(error)}); pass samples="
        self._tally("message", kind).if_never_called = why

    def note_answered(self, kind: type[Message[Any]]) -> None:
        """Record that a session's command was answered with a value, at once or after a wait."""
        self._tally("message", kind).answers += 1

    def note_refused_timer(self, refused: RefusedTimer) -> None:
        self._refused_timers.setdefault(refused.command, refused)

    def note_failed_upgrade(self, error: BaseException) -> None:
        """Record why an upgrade failed, unless a handler's crash explains it or work in flight has only delayed it."""
        if type(error) is not NotYet and all(tally.crash != _describe(error) for tally in self._tallies.values()):
            self._upgrade_failure = self._upgrade_failure or _describe(error)

    def note_upgrade(self, rows: Mapping[str, tuple[int, int]]) -> bool:
        """Record the row counts of a successful upgrade and return True, unless another one began with more rows."""
        self._rows = max(rows, self._rows, key=lambda one: sum(before for before, _ in one.values()))
        return self._rows is rows

    def observe(self, instance: FSM) -> None:
        """Wrap the handlers of ``instance``, by shadowing the methods through which the machine looks them up."""
        fsm = self._fsm
        if type(instance) is not fsm:
            return

        def wrap(role: str, subject: Any, handler: Callable[..., Any] | None) -> Callable[..., Any] | None:
            return handler and partial(self._call, self._tally(role, subject), role == "message", handler)

        def wrap_migration(one: DeclaredMigration) -> DeclaredMigration:
            method = partial(self._call, self._tally("migrates", one), False, one.method)
            return replace(one, method=update_wrapper(method, one.method))

        vars(instance)[DECLARED_MIGRATIONS] = tuple(map(wrap_migration, declared_migrations(fsm)))
        vars(instance).update(
            command_handler=lambda kind: wrap("message", kind, fsm.command_handler(kind)),
            query_handler=lambda kind: wrap("message", kind, fsm.query_handler(kind)),
            withdraw_handler=lambda kind: wrap("withdraws", kind, fsm.withdraw_handler(kind)),
            session_ended_handlers=lambda: tuple(
                wrap("session_ended", one, one) for one in fsm.session_ended_handlers()
            ),
            upgrade=wrap(_UPGRADE, None, instance.upgrade),
        )

    def _call(self, tally: _Tally, is_answered: bool, handler: Callable[..., Any], *arguments: Any) -> Any:
        tracer = sys.gettrace()
        sys.settrace(partial(self._trace_call, tally.name))
        try:
            result = handler(*arguments)
        except BaseException as error:
            _note_failure(tally, error)
            raise
        finally:
            sys.settrace(tracer)
        if not is_answered:
            tally.returns += 1
        elif isinstance(result, Ticket) and not isinstance(arguments[1], Query):
            tally.waits += 1
        else:
            try:
                encode_answer(arguments[1], result)
            except Exception as error:  # the apply engine will hit the same error and roll the command back
                _note_failure(tally, error)
            else:
                tally.returns += 1
        return result

    def _trace_call(self, handler: str, frame: FrameType, event: str, argument: Any) -> Any:
        # Each cell of a notebook has its own file name. The methods that ``dataclass`` generates share its globals.
        is_in_cell = (
            frame.f_globals.get("__name__") in self._fileless and "__create_fn__" not in frame.f_code.co_qualname
        )
        if frame.f_code.co_filename not in self._files and not is_in_cell:
            return None
        self._lines.setdefault(frame.f_code, set())
        self._first_callers.setdefault(frame.f_code, handler)
        return self._trace_line

    def _trace_line(self, frame: FrameType, event: str, argument: Any) -> Any:
        if event == "line":
            self._lines[frame.f_code].add(frame.f_lineno)
        return self._trace_line

    def report(self) -> FSMReport:
        missed = {}
        for code in sorted(self._lines, key=lambda code: (code.co_filename, code.co_firstlineno)):
            lines = {line for _, _, line in code.co_lines() if line} - self._lines[code] - {code.co_firstlineno}
            # Skip comprehensions, because their lines also belong to the enclosing function.
            if lines and not code.co_name.startswith("<"):
                name = (
                    f"{code.co_qualname} ({os.path.basename(code.co_filename)}, reached by {self._first_callers[code]})"
                )
                missed[name] = tuple(sorted(lines))
        tallies = self._tallies.items()
        report = FSMReport(
            self._fsm.__name__,
            tuple(name for name, tally in tallies if tally.has_succeeded),
            {name: tally.why_unreached() for name, tally in tallies if not tally.has_succeeded},
            missed,
            {name: tally.crash for name, tally in tallies if tally.crash}
            | ({"the upgrade": self._upgrade_failure} if self._upgrade_failure else {}),
            self._rows,
        )
        object.__setattr__(report, "_notes", self._notes())
        return report

    def _notes(self) -> list[str]:
        """Describe the refused timers, and say what to do about the handlers that never succeeded."""
        timers, invalid = self._refused_timers.values(), _refused_with(InvalidCommand.code)
        stuck = [tally for tally in self._tallies.values() if not tally.has_succeeded]
        notes = list(map(str, timers))
        if any(tally.waits or tally.failures.keys() - {invalid} for tally in stuck):
            notes.append(_HOW_TO_REACH)
        if any(invalid in tally.failures for tally in stuck) or any(one.code == InvalidCommand.code for one in timers):
            notes.append(_WHY_INVALID)
        return notes


def _has_no_file(module_name: str) -> bool:
    """Return whether a module exists only in this process, as the cells of a notebook or an interactive prompt do."""
    module = sys.modules.get(module_name)
    return getattr(module, "__spec__", None) is None and not os.path.isfile(getattr(module, "__file__", None) or "")


def _refused_with(code: str) -> str:
    return f"refused with {code!r}"


def _note_failure(tally: _Tally, error: BaseException) -> None:
    if isinstance(error, Refused):
        tally.failures[_refused_with(error.code)] += 1
    else:
        tally.crash = tally.crash or _describe(error)
        tally.failures[f"raised {_describe(error)}"] += 1


def _describe(error: BaseException) -> str:
    try:
        text = " ".join(str(error).split())
    except Exception:  # the plugin's own ``__str__`` may raise
        text = ""
    return f"{type(error).__name__}: {text}"[:MAX_REASON_CHARS] if text else type(error).__name__


def _times(count: int) -> str:
    return "once" if count == 1 else f"{count} times"


def _describe_lines(lines: Sequence[int]) -> str:
    """Format sorted line numbers as ``line 3`` or ``lines 3, 7-9``."""
    runs = [[line for _, line in run] for _, run in groupby(enumerate(lines), lambda pair: pair[1] - pair[0])]
    ranges = ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
    return f"lines {ranges}" if len(lines) > 1 else f"line {ranges}"
