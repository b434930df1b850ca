"""Plays steps, and notes everything about each of them on which replicas or callers must agree.

The edited code and the released copy are both played by an ``Observer``, in different processes. Its notes are plain
text, so they can be compared although the classes differ. It also traces the plugin's code, to guide the search and to
stop a handler that never returns.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any, Final, NamedTuple, TypeAlias

from tauraft import errors
from tauraft.fsm import FSM, Query, answer_schema
from tauraft.fsm.codecs.codec import message_schema
from tauraft.fsm.codecs.payloads import encode_answer
from tauraft.fsm.codecs.value_codec import ValueCodec
from tauraft.fsm.declarations.attributes import declared_indexes
from tauraft.fsm.declarations.compatibility import describe, describe_message
from tauraft.fsm.history import KeepsHistory
from tauraft.fsm.holds import IssuesTokens
from tauraft.fsm.packing import unpack_bytes
from tauraft.protocol import AnswerKind
from tauraft.server.state_machine import Outcome, Registry, levels
from tauraft.testing.fsm_player import Effects, Player, Send, Step
from tauraft.util.names import SYSTEM

# A step that runs more lines, or uses more processor time, counts as endless. A cluster allows a handler 0.25 s.
MAX_STEP_LINES: Final = 1_000_000
MAX_STEP_S: Final = 5.0
MAX_FINE_LINES: Final = 2_000  # after this many lines of one step, only lines are traced, which is faster
RECENT_TOKENS: Final = 30
_TIMERS: Final = (f"{SYSTEM}/timers", f"{SYSTEM}/wall_timers")


class Note(NamedTuple):
    stored: str  # the form that is compared
    shown: str


Notes: TypeAlias = dict[str, Note]  # what one step did, by subject


class Endless(BaseException):
    """The plugin's code has run for too long in one step. The argument says where it was."""


class Declarations(NamedTuple):
    """What a cluster knows about a version, apart from its code."""

    digest: bytes
    schema: bytes
    types: dict[str, Any]
    options: dict[str, str]

    @staticmethod
    def of(fsm: type[FSM]) -> Declarations:
        registry, types, options = Registry([fsm]), {}, {}
        for name, (key, row) in fsm.table_schemas.items():
            types[f"the table {name}"], types[f"the key of {name}"] = describe(row), describe(key)
        for name, index in declared_indexes(fsm).items():
            types[f"the index {name}"] = describe(index.value_schema)
        for kind in fsm.messages():
            types[f"the message {kind.tag}"] = describe_message(message_schema(kind))
            types[f"the answer of {kind.tag}"] = describe(answer_schema(kind))
            options[f"by_timer of {kind.tag}"] = repr(kind.by_timer)
        described = registry.addition_to(fsm.fsm_name, fsm.version, None, levels.NEWEST)
        schema = b"" if described is None else described.schema
        return Declarations(registry.digest_of(fsm.fsm_name, fsm.version), schema, types, options)


class Tracer:
    """Follows the code in ``files``. ``reached`` has the instructions that ran, if ``is_fine`` is true."""

    def __init__(self, files: Collection[str], *, is_fine: bool) -> None:
        self.reached: set[tuple[int, int]] = set()
        self.lines = 0  # in the latest ``tracing`` block
        self._files, self._is_fine = frozenset(files), is_fine
        self._stopped_at, self._deadline_s = "", 0.0

    @contextmanager
    def tracing(self) -> Iterator[None]:
        """Trace a block. Raises ``Endless``, even if the apply engine has caught it as a handler's error."""
        self.lines, self._stopped_at, previous = 0, "", sys.gettrace()
        sys._getframe().f_trace_opcodes = self._is_fine  # Python 3.12 reports instructions only if this comes first.
        sys.settrace(self._on_call)
        try:
            yield
        finally:
            sys.settrace(previous)
            if self._stopped_at:
                raise Endless(self._stopped_at)

    def _on_call(self, frame: FrameType, event: str, argument: Any) -> Callable[..., Any] | None:
        if frame.f_code.co_filename not in self._files:
            return None
        frame.f_trace, frame.f_trace_opcodes = self._on_event, self._is_fine
        return self._on_event

    def _on_event(self, frame: FrameType, event: str, argument: Any) -> Callable[..., Any]:
        if event == "opcode":
            self.reached.add((id(frame.f_code), frame.f_lasti))
        elif event == "line":
            self.lines += 1
            if self.lines > MAX_FINE_LINES:
                frame.f_trace_opcodes = False
                if self.lines == MAX_FINE_LINES + 1:
                    self._deadline_s = os.times().user + MAX_STEP_S
                if self.lines > MAX_STEP_LINES or (self.lines % 256 == 0 and os.times().user > self._deadline_s):
                    self._stopped_at = f"{frame.f_code.co_qualname}, line {frame.f_lineno}"
                    raise Endless(self._stopped_at)
        return self._on_event


class Observer:
    """Plays steps on a new replica. ``notes`` and ``costs`` get one item for each step, the latter in lines of code."""

    def __init__(self, registry: Registry, first: type[FSM], later: Collection[str], tracer: Tracer) -> None:
        self.player = Player(registry, first, later)
        self.notes: list[Notes] = []
        self.costs: list[int] = []
        self._tracer = tracer
        self._rows: dict[str, dict[Any, Any]] = {}
        self._codecs: dict[str, tuple[ValueCodec, ValueCodec]] = {}  # of the keys and rows in ``_rows``
        self._outcomes: list[Outcome] = []
        self.player.on_outcome = self._outcomes.append

    def play(self, step: Step) -> Effects:
        """Play a step. After ``Endless``, the observer cannot be used any more."""
        with self._tracer.tracing():
            effects = self.player.play(step)
            notes = dict(self._answers(step, effects))
            if not (isinstance(step, Send) and isinstance(step.message, Query)):
                notes.update(self._changed_rows())
                notes.update(self._callbacks())
        self.notes.append(notes)
        self.costs.append(self._tracer.lines)
        return effects

    def _answers(self, step: Step, effects: Effects) -> Iterator[tuple[str, Note]]:
        if isinstance(step, Send) and isinstance(step.message, Query):
            if effects.error is None:
                stored = unpack_bytes(encode_answer(step.message, effects.answers[0]))
                yield "the answer", Note(ascii(stored), repr(effects.answers[0]))
            elif isinstance(effects.error, errors.Refused):
                yield "the answer", _error(errors.encode(effects.error))
            else:
                yield "the answer", Note("a crash", f"a crash with {type(effects.error).__name__}")
        for one in self._outcomes:
            is_own = (one.session, one.sequence) == self.player.submitted
            subject = "the answer" if is_own else f"the answer to a waiting command ({one.session}.{one.sequence})"
            if one.kind is AnswerKind.ERROR:
                note = _error(one.data)
                if self.player.crash is not None and isinstance(errors.decode(one.data), errors.CommandFailed):
                    note = Note(note.stored, f"a crash with {self.player.crash!r}")
                yield subject, note
            elif one.kind is AnswerKind.VALUE:
                stored = unpack_bytes(one.data)
                yield subject, Note(ascii(stored), repr(effects.answers[0] if is_own else stored))
            else:
                yield subject, _plain(one.kind.name.lower())
        self._outcomes.clear()

    def _changed_rows(self) -> Iterator[tuple[str, Note]]:
        machine = self.player.replica.machine
        for table in machine.tables:
            before = self._rows.get(table.name, {})
            if not (before or table.rows) or (table.owner == SYSTEM and table.name not in _TIMERS):
                continue
            after = self._rows[table.name] = dict(dict.items(table.rows))
            codecs = table.key_codec, table.row_codec
            old_key_codec, old_row_codec = self._codecs.get(table.name, codecs)  # An upgrade may have changed both.
            self._codecs[table.name] = codecs
            for key in [*(key for key in after if key not in before or before[key] is not after[key]),
                        *(key for key in before if key not in after)]:  # fmt: skip
                stored = ascii(table.row_codec.pack(after[key])) if key in after else "deleted"
                if key in before and stored == ascii(old_row_codec.pack(before[key])):
                    continue
                if table.name not in _TIMERS:
                    key_codec = table.key_codec if key in after else old_key_codec
                    subject = f"the row {table.name}[{key_codec.pack(key)!a}]"
                    yield subject, Note(stored, repr(after[key]) if key in after else stored)
                elif (after.get(key) or before[key]).fsm == SYSTEM:
                    continue
                elif key in after:
                    _, tag, fields = unpack_bytes(after[key].payload)
                    due = f"{'wall' if table.name == _TIMERS[1] else 'cluster'} time {key[0] / 1e9:.9g} s"
                    yield (
                        f"the timer {after[key].key!a} of {after[key].fsm}",
                        Note(f"{table.name} {key[0]} {stored}", f"{tag} {fields!r} at {due}"),
                    )
                else:
                    yield f"the earlier timer {before[key].key!a} of {before[key].fsm}", _plain("removed")
        yield "the revision", _plain(str(machine.revision))

    def _callbacks(self) -> Iterator[tuple[str, Note]]:
        """Call the methods that tauraft calls by itself."""
        machine = self.player.replica.machine
        for fsm in machine.active_fsms():
            if fsm.fsm_name in self.player.later:
                continue
            if isinstance(fsm, IssuesTokens):
                tokens = range(max(0, machine.revision - RECENT_TOKENS), machine.revision + 2)
                yield f"the tokens that {fsm.fsm_name} holds", _plain(str(_held(fsm, tokens)))
            if isinstance(fsm, KeepsHistory):
                plans = [machine.plan_evictions(size_bytes, 0) for size_bytes in (1, 1 << 30)]
                yield "the history that can be evicted", _plain(repr(plans))


def _held(fsm: IssuesTokens, tokens: Sequence[int]) -> list[int]:
    try:
        return [token for token in tokens if fsm.is_held(token)]
    except Exception:  # a cluster takes this for False
        return []


def _plain(text: str) -> Note:
    return Note(text, text)


def _error(data: bytes) -> Note:
    code, _, _, attributes = unpack_bytes(data)  # The text may be reworded.
    stored = errors.data_of(attributes)
    shown = {name: value for name, value in stored.items() if name != "is_refused"}
    return Note(f"the error {code!a} {stored!a}", f"the error {code!a}" + (f" {shown!a}" if shown else ""))
