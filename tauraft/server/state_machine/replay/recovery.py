"""Replays a log for ``tauraft recover``, which may have to do without some of the code that wrote it.

From level 8 on, only a migration needs that code. Older entries need it, and clients name their revisions in later
commands, as session ids, tokens and conditions. This replay therefore tries to give out the original revisions. It cannot
always succeed, so ``node.edited_code.stopped_log`` checks the result. No replica runs this code.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final, TypeVar

from tauraft.core import Entry, EntryKind
from tauraft.errors import InvalidCommand
from tauraft.fsm import FSM, Message, Query
from tauraft.fsm.codecs.codec import names_of
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Activate, Close, KeepAlive, Open, Rest, Resume, Retire, Transaction
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.apply import Machine, PartClasses
from tauraft.server.state_machine.batch import decode_batch
from tauraft.server.state_machine.image import PreparedState
from tauraft.server.state_machine.notifications import Notifications
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.replay.finished_items import PutItem, hash_finished, items_put, pair_items
from tauraft.server.state_machine.replay.stand_ins import LenientRegistry
from tauraft.server.state_machine.runner import Result, Runner
from tauraft.server.state_machine.scheduler import Scheduler
from tauraft.server.state_machine.sessions.store import Outcome, SessionEvent
from tauraft.server.state_machine.system_commands import SystemCommands
from tauraft.server.state_machine.tables import MissedCall, TimerRow
from tauraft.server.state_machine.unknown import Unknown
from tauraft.util.names import SYSTEM

F = TypeVar("F", bound=FSM)
_ACTIVATES: Final = Activate.tag.encode()


class _Runner(Runner):
    """Fails the commands of left-out plugins and those that finish the wrong items, and notes missing code."""

    without: frozenset[str]
    skipped: frozenset[tuple[int, str]]
    missing: tuple[str, int, bytes, str] | None = None  # the name, version, digest and package
    may_finish: Collection[int] | None = None  # results of ``hash_finished``, or None to allow any
    origins: dict[int, int]  # the results of ``pair_items`` so far
    wanted_items: Callable[[], list[PutItem] | None]

    def need(self, name: str) -> None:
        """Note that the entry needs this plugin's code. This does not raise, because a handler could catch the error."""
        if _is_awaited(self, name):
            row = self._system.manifest[name]
            self.missing = name, row.version, row.digest, row.package

    def decode_part(self, payload: bytes) -> Message[Any]:
        self.need(names_of(payload)[0])
        return super().decode_part(payload)

    def read_for(self, reader: str, fsm: type[F]) -> F:
        self.need(fsm.fsm_name)
        return super().read_for(reader, fsm)

    def _call(self, message: Message[Any], session_id: int | None, sequence: int) -> tuple[Any, bool]:
        self.need(message.fsm)
        if message.fsm in self.without:  # a failure also undoes the transaction that contains this command
            self.trace.note_run(message.fsm)
            raise InvalidCommand(f"{message.fsm} is left out; nothing changed")
        return super()._call(message, session_id, sequence)

    def execute(
        self, message: Message[Any], session_id: int | None, sequence: int, run: Callable[..., Result] | None = None
    ) -> Result:
        def run_checked(*arguments: Any) -> Result:
            result = (run or self.run_command)(*arguments)
            finished = hash_finished(self._tables.uncommitted(), ChainMap(self._new_origins(), self.origins))
            if finished and self.may_finish is not None and finished not in self.may_finish:
                raise InvalidCommand("the first run did not finish these queue items; nothing changed")
            return result

        result = super().execute(message, session_id, sequence, run_checked)
        if result[0] is AnswerKind.ERROR and isinstance(message, Transaction):
            # A failed transaction uses one revision. If the recovery made it fail, it has probably succeeded before.
            parts = [part for part in map(self.decode_stored, message.commands) if part is not None]
            index = self.context.index
            if any(part.fsm in self.without or (index, part.fsm) in self.skipped for part in parts):
                self.state.revision += max(0, sum(not isinstance(part, Query) for part in parts) - 1)
        return result

    def finish_scope(self, first: int = 0, session: int | None = None, message: Message[Any] | None = None) -> None:
        self.origins |= self._new_origins()
        super().finish_scope(first, session, message)

    def _new_origins(self) -> dict[int, int]:
        """Pair the queue items that the open transaction has put with those of the first run."""
        put = items_put(self._tables.uncommitted())
        original = self.wanted_items() if put else None
        return {} if original is None else pair_items(put, original)


class _Scheduler(Scheduler):
    """Keeps the timers of an awaited plugin until the new cluster resumes it."""

    def run_timer(self, timer: TimerRow, message: Message[Any] | None) -> None:
        if _is_awaited(self._runner, timer.fsm):
            self._state.revision += 1
            self._postponed.park(timer)
        else:
            super().run_timer(timer, message)


class _Notifications(Notifications):
    """Keeps the notifications for an awaited plugin until the new cluster resumes it."""

    def tell_ended(self, fsm: FSM, session_id: int) -> bool:
        if not _is_awaited(self._runner, fsm.fsm_name):
            return super().tell_ended(fsm, session_id)
        self.note_missed(MissedCall(fsm.fsm_name, session_id))
        return False

    def tell_withdrawn(
        self, session_id: int, sequence: int, payload: bytes, revision: int, *, has_ended: bool = False
    ) -> None:
        if _is_awaited(self._runner, owner := names_of(payload)[0]):
            self.note_missed(MissedCall(owner, session_id, sequence, payload, revision))
        else:
            super().tell_withdrawn(session_id, sequence, payload, revision, has_ended=has_ended)


class _SystemCommands(SystemCommands):
    """Gives sessions their original ids, and notes that an upgrade needs its plugin's code."""

    _runner: _Runner
    session_ids: Mapping[bytes, int]  # see ``certain_session_ids``

    def run(self, message: Message[Any]) -> None:
        if (
            isinstance(message, Activate)
            and (old := self._state.fsms.get(message.fsm_name))
            and old.version < message.version
        ):
            self._runner.need(message.fsm_name)
        if not isinstance(message, Open) or self._state.level >= levels.LOGS_EFFECTS:
            super().run(message)
            return
        session_id, before = self._receipts.wanted_revision or self.session_ids.get(message.nonce), self._state.revision
        is_new = self._state.sessions.opened_by(message.nonce) is None
        if is_new and session_id is not None and self._state.sessions.get(session_id) is None:
            self._state.revision = session_id - 1
        super().run(message)
        # A repeated revision could overwrite a row that has it as its key.
        self._state.revision = max(self._state.revision, before)


def _is_awaited(runner: Runner, name: str) -> bool:
    """Return whether a plugin's code is missing, although the plugin is neither left out nor suspended."""
    return type(runner.state.fsms.get(name)) is Unknown and runner.why_suspended(name) is None


class RecoveryMachine(Machine):
    """A machine in which a stand-in replaces each plugin in ``without``. Call ``drop_left_out`` after the replay.

    ``skipped`` has the pairs of a log index and a plugin whose handlers the caller prevents from running.
    """

    runner: _Runner
    _system_commands: _SystemCommands

    def __init__(
        self, registry: Registry, without: Collection[str] = (), skipped: Collection[tuple[int, str]] = ()
    ) -> None:
        self._installed, self._lenient = registry, LenientRegistry(registry, without, runs_edited=False)
        super().__init__(self._lenient, PartClasses(_Runner, _Notifications, _Scheduler, _SystemCommands))
        self.without, self.skipped = frozenset(without), frozenset(skipped)
        self.runner.without, self.runner.skipped = self.without, self.skipped
        self.runner.origins, self.runner.wanted_items = {}, self.receipts.wanted_items
        self._system_commands.session_ids = {}
        self._has_differed = False

    @property
    def has_placeholder(self) -> bool:
        """Whether an active plugin is left out, or its code is missing."""
        return any(isinstance(fsm, Unknown) for fsm in self.state.fsms.values())

    @cached_property
    def _finished_originally(self) -> set[int]:
        """The hashes of finished items in the whole log. This is first read before any receipt is used up."""
        return {finished for receipt in self.receipts.expected.values() if receipt[4:] for finished in receipt[5]}

    def expect_session_ids(self, session_ids: Mapping[bytes, int]) -> None:
        """Give these ids to the sessions that the replay opens. They are a result of ``certain_session_ids``."""
        self._system_commands.session_ids = session_ids

    def drop_left_out(self) -> None:
        """Delete the plugins in ``without`` with their data. The new cluster may activate them again."""
        for name in sorted(self.without & self.state.fsms.keys()):
            self.manifest.retire(Retire(name))
            self.manifest.resume(Resume(name))

    def adopt(self, prepared: PreparedState) -> list[Any]:
        before = super().adopt(prepared)
        if self.state.paused in self.without:
            self.activation.abandon_migration(self.state.paused)  # a stand-in cannot continue it
        return before

    def apply(
        self, entry: Entry, decoded: Sequence[Message[Any] | None] | None = None
    ) -> tuple[Sequence[Outcome], Sequence[SessionEvent]]:
        """Apply an entry. After ``PluginMissing``, the machine must be discarded (SAFETY 68)."""
        runner, receipt = self.runner, self.receipts.expected.get(entry.index)
        is_checked = self._has_differed or receipt is not None
        runner.may_finish = self._finished_originally if is_checked else None
        if self._installed.keeps_unknown and _ACTIVATES in entry.data:
            self._await_new_plugins(entry)
        results = super().apply(entry, decoded)
        self._has_differed |= self.receipts.difference is not None
        if receipt is not None and self.receipts.difference is not None:
            for name in receipt[2]:  # a postponed timer or notification would repeat its effects on other data
                runner.need(name)
        if runner.missing is not None:
            self._installed.must_run(*runner.missing)
        return results

    def _await_new_plugins(self, entry: Entry) -> None:
        """Let the entry activate new plugins that are not installed, if the log has their effects."""
        level = self.state.level
        for session, _, _, _, payload, *_ in self.batch_of(entry).items:
            if not session and isinstance(command := self.registry.decode(payload), Activate):
                name, version = command.fsm_name, command.version
                if name == SYSTEM:
                    level = max(level, version)
                elif (
                    level >= levels.LOGS_EFFECTS
                    and name not in self.state.fsms
                    and not self._installed.has(name, version)
                ):
                    self._lenient.awaited.add((name, version))


def certain_session_ids(entries: Iterable[Entry], machine: Machine) -> dict[bytes, int]:
    """Return the ids that the ``Open`` commands in ``entries`` must have got, by nonce. The entries follow ``machine``.

    Ids increase in the order of the ``Open`` commands, and the log names an id only after its ``Open``. Suppose that the
    log names the n-th smallest of its new ids when only n sessions have been opened. Those sessions then have the n
    smallest ids, in order. After a session that the log never names, no further id is certain.
    """
    nonces: dict[bytes, None] = {}
    opened_before: dict[int, int] = {}  # by id: how many sessions had been opened when the log first named it
    for entry in entries:
        if entry.kind is not EntryKind.BATCH:
            continue
        if (batch := decode_batch(entry.data)).effects:
            break  # it may open sessions without an ``Open``
        for session, _, _, _, payload, *_ in batch.items:
            named = [session]
            with suppress(InvalidCommand):  # applying the entry reports this
                match None if session else machine.registry.decode(payload):
                    case Open(nonce=nonce) if machine.sessions.opened_by(nonce) is None:
                        nonces[nonce] = None
                    case Close(session=closed):
                        named = [closed]
                    case KeepAlive(sessions=renewed) | Rest(sessions=renewed):
                        named = [one[0] for one in renewed]
            for session_id in named:
                if session_id > machine.state.revision:
                    opened_before.setdefault(session_id, len(nonces))
    ids = sorted(opened_before)
    certain = max((count for count, one in enumerate(ids, 1) if opened_before[one] == count), default=0)
    return dict(zip(nonces, ids[:certain], strict=False))
