"""Plays the steps of ``check_fsm`` on the real apply engine, without a log, a network or threads.

A ``Step`` is one thing that a client or the cluster does. ``Player`` turns steps into log entries and applies them to a
``Replica``. Like a leader, it runs a third-party plugin's handlers first, and logs their effects. Other replicas can then
replay the same entries. ``fsm_rules`` compares the results.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import field, replace
from typing import Any, Final, TypeAlias

from tauraft import errors
from tauraft.core import Entry, EntryKind, SnapshotMeta
from tauraft.fsm import FSM, Command, Message, Query, Table
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.codecs.payloads import decode_answer, encode_answer, encode_direct_answer
from tauraft.limits import SECOND_NS
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import AbandonUpgrade, Activate, BeginMigration, Close, Open, Tick, TryVersion, Withdraw
from tauraft.records import dataclass
from tauraft.server.state_machine import (
    BETWEEN_PORTIONS_NS,
    STRUCTURAL,
    Batch,
    ChangeLog,
    Machine,
    Outcome,
    Registry,
    RevisionChanges,
    levels,
)
from tauraft.util.names import SYSTEM, is_bundled

WALL_START_NS: Final = 1_700_000_000 * SECOND_NS
YEAR_NS: Final = 365 * 86_400 * SECOND_NS
SESSION_TTL_NS: Final = 100 * YEAR_NS  # sessions end only when a step closes them
MAX_TICKS: Final = 20  # the limit per step, because a timer may reschedule itself forever
MIN_PORTIONS: Final = 4  # even a small migration is split up, so that other steps can run in the middle of it


@dataclass(frozen=True, slots=True)
class Send:
    """A test step in which a session submits a command or a query."""

    session: int
    message: Message[Any]

    def __str__(self) -> str:
        return f"session {self.session} {'asks' if isinstance(self.message, Query) else 'submits'} {self.message}"


@dataclass(frozen=True, slots=True)
class GiveUp:
    """A test step in which a session cancels its last command, as it would after a timeout."""

    session: int

    def __str__(self) -> str:
        return f"session {self.session} gives up on its last command"


@dataclass(frozen=True, slots=True)
class Leave:
    """A test step in which a session ends.

    If the session was granted something, such as a lock, and has not acknowledged the answer, the grant is undone.
    """

    session: int
    has_acknowledged: bool

    def __str__(self) -> str:
        return f"session {self.session} ends {'after' if self.has_acknowledged else 'before'} it receives its answers"


@dataclass(frozen=True, slots=True)
class Advance:
    """A test step in which time passes and timers fire."""

    duration_ns: int

    def __str__(self) -> str:
        return f"{self.duration_ns / SECOND_NS:g} s pass"


@dataclass(frozen=True, slots=True)
class Upgrade:
    """A test step in which the cluster begins to activate another version. A migration needs further steps."""

    fsm: type[FSM]

    def __str__(self) -> str:
        return f"the cluster upgrades to version {self.fsm.version}"


@dataclass(frozen=True, slots=True)
class Migrate:
    """A test step in which the current migration, if there is one, goes on by one portion or to its end."""

    to_end: bool

    def __str__(self) -> str:
        return "the migration runs to its end" if self.to_end else "the migration goes on"


@dataclass(frozen=True, slots=True)
class Install:
    """A test step that activates bundled plugins. A real cluster always has them, so failures do not list this step."""

    names: frozenset[str]


Step: TypeAlias = Send | GiveUp | Leave | Advance | Upgrade | Migrate | Install
Input: TypeAlias = tuple[bool, bytes]  # (False, a log entry) or (True, an encoded query)


@dataclass(slots=True)
class Effects:
    """The observable effects of one test step."""

    # The answer to the step's own message comes first, and then the answers to commands that were waiting.
    answers: list[Any] = field(default_factory=list)
    error: BaseException | None = None  # the error of the step's own message, if any
    is_waiting: bool = False
    upgrade_error: BaseException | None = None  # why the upgrade has failed in this step, if it has
    rows: list[tuple[Any, Any]] = field(default_factory=list)  # the keys and rows that plugins wrote
    answered: list[type[Message[Any]]] = field(default_factory=list)  # the classes of the commands that were answered


@dataclass(frozen=True, slots=True)
class Result:
    """The result of code that only one member runs: the effects of an entry, or the answer to a query.

    ``comparable`` is equal on replicas that have come to the same result. It is None if they need not.
    """

    value: bytes | Exception
    comparable: bytes | str | None


Attempt: TypeAlias = Callable[["Replica"], Result]  # runs such code, and must leave the replica as it was


class Replica:
    """One replica of the state machine under test.

    ``inputs`` lists the entries and queries that it ran, and ``results`` their outcomes, for comparison with other
    replicas.
    """

    def __init__(self, registry: Registry) -> None:
        self.machine = Machine(registry)
        self.machine.activation.min_portions = MIN_PORTIONS
        self.inputs: list[Input] = []
        self.results: list[str] = []
        self._has_read_past = False
        vars(self.machine.change_log)["at"] = self._read_past

    def apply(self, data: bytes) -> Sequence[Outcome]:
        outcomes, events = self.machine.apply(Entry(self.machine.applied_index + 1, 1, EntryKind.BATCH, data))
        self.inputs.append((False, data))
        self.results.append(repr((outcomes, events)))
        return outcomes

    def prepare(self, batch: Batch) -> Result:
        """Run the handlers of the next entry as a leader does, and return their effects."""
        machine = self.machine
        effects = machine.prepare(machine.applied_index + 1, 1, batch, [None] * len(batch.items)).effects
        return Result(effects, effects)

    def answer(self, payload: bytes) -> Result:
        """Run an encoded query. The result has its encoded answer, or the exception that it raised."""
        self._has_read_past = False
        try:
            query: Any = self.machine.registry.decode(payload)
            value = self.machine.runner.answer(query)
            result = Result(encode_direct_answer(query, value), encode_answer(query, value))
        except Exception as error:
            result = Result(error, type(error).__name__)
        return replace(result, comparable=None) if self._has_read_past else result

    def ask(self, payload: bytes) -> Result:
        """Run an encoded query that all replicas must answer alike."""
        result = self.answer(payload)
        self.inputs.append((True, payload))
        self.results.append(repr(result.comparable))
        return result

    def _read_past(self, table: Table[Any, Any], revision: int) -> Any:
        """Record that a query read a past revision, which may give different results on different replicas."""
        self._has_read_past = True
        return ChangeLog.at(self.machine.change_log, table, revision)

    def replay(self, inputs: Iterable[Input]) -> None:
        for is_query, data in inputs:
            (self.ask if is_query else self.apply)(data)

    def restored(self, registry: Registry) -> Replica:
        """Return a new replica that starts from a snapshot of this one."""
        view = self.machine.freeze()
        rows = [row for some in view.slices(100) for row in some]
        view.close()
        fresh = Replica(registry)
        fresh.machine.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, iter(rows))
        return fresh

    @property
    def state(self) -> tuple[int, int, int]:
        machine = self.machine
        return machine.applied_index, machine.state.revision, machine.tables.digest()


class ObservedRegistry(Registry):
    """A registry that passes each FSM instance that it creates to ``observe``."""

    def __init__(self, fsms: Iterable[type[FSM]], observe: Callable[[FSM], None]) -> None:
        super().__init__(fsms)
        self._observe = observe

    def make(self, name: str, version: int) -> FSM:
        instance = super().make(name, version)
        self._observe(instance)
        return instance


@dataclass(slots=True)
class _Session:
    id: int
    last_sequence: int = 0


class Player:
    """Plays test steps on one replica, acting as both its leader and its clients.

    The replica starts at the newest cluster level, with the state machine ``first`` active. Sessions are numbered from
    0, and open when a step first uses them. The plugins that ``later`` names stay inactive until an ``Install``.
    """

    def __init__(self, registry: Registry, first: type[FSM], later: Collection[str] = ()) -> None:
        self.replica = Replica(registry)
        self.steps: list[Step] = []
        self.acknowledged: set[tuple[int, int]] = set()  # answers that were delivered, by session id and sequence
        self.later = later
        self.wanted: set[str] = set()  # the plugins to which a step, a handler or a timer has sent a message
        self.attempt: Callable[[Attempt], Result] = lambda attempt: attempt(self.replica)  # callers may replace this
        self._registry = registry
        self._now_ns = SECOND_NS
        self._sessions: dict[int, _Session] = {}
        self._unanswered: dict[tuple[int, int], Command[Any]] = {}  # by session id and sequence
        self._effects = Effects()
        self.errors: list[BaseException] = []  # the exceptions of plugins in the current log entry
        self.replica.machine.listeners.on_changes.append(self._note_rows)
        self.replica.machine.diagnostics.on_plugin_error = self.errors.append
        runner = self.replica.machine.runner
        self._why_inactive, vars(runner)["why_inactive"] = runner.why_inactive, self._note_wanted
        self._propose(Activate(SYSTEM, levels.NEWEST, levels.DIGEST, "tauraft"))
        for name, version, digest in registry.supported():
            if name not in later and (name != first.fsm_name or version == first.version):
                self._propose(Activate(name, version, digest))

    @property
    def is_migrating(self) -> bool:
        return bool(self.replica.machine.state.paused)

    def until_next_timer_ns(self) -> int | None:
        """Return the time until the next timer is due, or None if none is due within a few years."""
        machine = self.replica.machine
        cluster_ns, wall_ns = machine.state.timers.next_deadline_ns(), machine.state.timers.next_wall_deadline_ns()
        deadlines = [one for one in (cluster_ns, wall_ns and wall_ns - WALL_START_NS) if one is not None]
        if not deadlines or min(deadlines) > 20 * YEAR_NS:
            return None
        return max(0, min(deadlines) - self._now_ns)

    def play(self, step: Step) -> Effects:
        self.steps.append(step)
        self._effects = Effects()
        match step:
            case Send(_, Query() as query):
                self._ask(query)
            case Send(number, Command() as command):
                self._submit(self._session(number), command)
            case GiveUp(number) if number in self._sessions:
                self._propose(Withdraw(self._sessions[number].id, self._sessions[number].last_sequence))
            case Leave(number, has_acknowledged) if number in self._sessions:
                session = self._sessions.pop(number)
                if has_acknowledged:
                    self._acknowledge(session)
                self._propose(Close(session.id))
            case Advance(duration_ns):
                self._advance(self._now_ns + duration_ns)
            case Upgrade(fsm) if not self.is_migrating:
                self._begin_upgrade(fsm)
            case Migrate(to_end):
                while self.is_migrating:
                    self._migrate()
                    if not to_end:
                        break
            case Install(names):
                for name, version, digest in self._registry.supported():
                    if name in names:
                        self._propose(Activate(name, version, digest))
        return self._effects

    def _note_wanted(self, payload: bytes, message: Message[Any] | None = None) -> errors.TauraftError | None:
        self.wanted.add(names_of(payload)[0] if message is None else message.fsm)
        return self._why_inactive(payload, message)

    def _ask(self, query: Query[Any]) -> None:
        self.wanted.add(query.fsm)
        payload = self._registry.encode(query)
        if is_bundled(query.fsm):
            result = self.replica.ask(payload).value
        else:
            result = self.attempt(lambda replica: replica.answer(payload)).value
        if isinstance(result, bytes):
            self._effects.answers.append(decode_answer(query, result))
        else:
            self._effects.error = result

    def _submit(self, session: _Session, command: Command[Any]) -> None:
        session.last_sequence += 1
        place = session.id, session.last_sequence
        self._unanswered[place] = command
        self._append(*place, command)
        self._effects.is_waiting = place in self._unanswered

    def _acknowledge(self, session: _Session) -> None:
        """Acknowledge the session's answers, up to its oldest command that is still waiting."""
        waiting = [sequence for owner, sequence in self._unanswered if owner == session.id]
        below = min(waiting, default=session.last_sequence + 1)
        self.acknowledged.update((session.id, sequence) for sequence in range(1, below))
        # Send the acknowledgement in a ``Withdraw`` of a command that is already acknowledged, which has no other
        # effect.
        if below > 1:
            self._propose(Withdraw(session.id, below - 1, below))

    def _advance(self, target_ns: int) -> None:
        """Advance the time, and apply an empty entry at each timer's deadline on the way, as a leader does."""
        for _ in range(MAX_TICKS):
            wait_ns = self.until_next_timer_ns()
            if wait_ns is None or self._now_ns + wait_ns >= target_ns:
                break
            self._now_ns += wait_ns
            self._propose(Tick())
        self._now_ns = target_ns
        self._propose(Tick())

    def _begin_upgrade(self, fsm: type[FSM]) -> None:
        name, machine = fsm.fsm_name, self.replica.machine
        self._propose(TryVersion(name, fsm.version, self._registry.digest_of(name, fsm.version)))
        if (trial := machine.system.trials.get(name)) is not None:
            self._propose_upgrade(BeginMigration(name, trial.number, "", bool(fsm.session_ended_handlers())))
            if machine.conversion.lacks_rows or machine.conversion.next_portion() is None:
                self._migrate()

    def _migrate(self) -> None:
        """Take the next step of the migration: convert rows, switch or give up, and then run the postponed work."""
        name, conversion = self.replica.machine.state.paused, self.replica.machine.conversion
        if (row := conversion.row) is not None:
            if conversion.objection:
                self._propose(AbandonUpgrade(name, row.trial, row.version, row.digest, conversion.objection))
            else:
                self._propose_upgrade(
                    conversion.next_portion() or Activate(name, row.version, row.digest, "", row.trial)
                )
        if conversion.row is None:
            self._advance(self._now_ns + BETWEEN_PORTIONS_NS)

    def _propose_upgrade(self, message: Message[Any]) -> None:
        machine = self.replica.machine
        self._propose(message)
        has_failed = machine.conversion.objection or any(trial.failure for trial in machine.system.trials.values())
        if has_failed and self.errors:
            self._effects.upgrade_error = self.errors[0]

    def _session(self, number: int) -> _Session:
        if number not in self._sessions:
            nonce = b"%d" % len(self.replica.inputs)
            self._propose(Open(nonce, b"", SESSION_TTL_NS, f"peer-{number}", "host", number, None))
            opened = self.replica.machine.sessions.opened_by(nonce)
            assert opened is not None
            self._sessions[number] = _Session(opened.id)
        return self._sessions[number]

    def _propose(self, message: Message[Any]) -> None:
        self._append(0, 0, message)

    def _append(self, session: int, sequence: int, message: Message[Any]) -> None:
        effects = self._effects
        self.errors.clear()
        for outcome in self.replica.apply(self._entry_for(session, sequence, message).encode()):
            command = self._unanswered.pop((outcome.session, outcome.sequence), None)
            is_own = (outcome.session, outcome.sequence) == (session, sequence)
            if command is not None and outcome.kind is AnswerKind.VALUE:
                effects.answers.insert(0 if is_own else len(effects.answers), decode_answer(command, outcome.data))
                effects.answered.append(type(command))
            elif is_own and outcome.kind is AnswerKind.ERROR:
                effects.error = errors.decode(outcome.data)

    def _entry_for(self, session: int, sequence: int, message: Message[Any]) -> Batch:
        """Return the entry that a leader would propose (docs/internals/effects.md), but never a plain one."""
        items = [(session, sequence, 0, 0, self._registry.encode(message))]
        batch = Batch(self._now_ns, WALL_START_NS + self._now_ns, "leader", items)
        if not self.replica.machine.logs_effects:
            return batch
        if not session and type(message) in STRUCTURAL:
            return replace(batch, skips_timers=True)
        effects = self.attempt(lambda replica: replica.prepare(batch)).value
        assert isinstance(effects, bytes)
        return replace(batch, items=(), effects=effects)

    def _note_rows(self, revisions: Sequence[RevisionChanges]) -> None:
        for revision in revisions:
            for table, key, _, row in revision.changes:
                if not table.startswith(f"{SYSTEM}/"):
                    self._effects.rows.append((key, row))
