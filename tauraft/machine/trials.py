"""Tries a plugin's next version on a copy of the state, before the cluster activates it (docs/internals/releases.md).

Such a test run is called a *trial*. Heartbeats and commands continue while a replica runs these steps:

- A log entry begins the trial. It creates a copy-on-write view of the plugin's tables and timers, and of the tables
  that the plugin reads.
- A background task reads the view in batches.
- A worker thread loads the rows into a separate state machine, and runs the upgrade there. The two state machines
  share the row objects.
- The replica proposes the result, a digest or an error, and repeats the proposal until it is committed.

``judge`` combines the results of all voters. ``replica.upkeep`` decides when a version is tried or activated, and
``machine.apply`` records trials in the replicated state.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Coroutine, Sequence
from enum import Enum, auto
from typing import Any, Final

import trio

from tauraft.core import Member
from tauraft.fsm.legacy import at_level
from tauraft.fsm.tables import FrozenView
from tauraft.logs import get_logger
from tauraft.machine.apply import Machine
from tauraft.machine.tables import Trial
from tauraft.machine.timers import TIMER_TABLES
from tauraft.machine.upgrades import why_not_after
from tauraft.names import SYSTEM
from tauraft.protocol.system import TryVersion, VersionTried

ROWS_A_SLICE: Final = 500  # reading this many rows takes about 0.5 ms
ROWS_A_LOAD: Final = 4_000
MAX_ERROR_CHARS: Final = 300
RunInWorker = Callable[[Callable[[], Any]], Coroutine[Any, Any, Any]]
_log = get_logger("tauraft.node")


class TrialState(Enum):
    WAITS = auto()  # some voters have no result yet
    PASSED = auto()
    FAILED = auto()


def judge(trial: Trial, voters: Collection[Member]) -> TrialState:
    """Return whether a trial upgrade has passed, has failed, or is still waiting for results.

    It has passed once every voter has run the upgrade without error and reported the same digest.
    """
    results = {Member(result.peer_id, result.incarnation): result for result in trial.results}
    heard = [results[voter] for voter in voters if voter in results]
    if trial.failure or any(result.error for result in heard) or len({result.state for result in heard}) > 1:
        return TrialState.FAILED
    return TrialState.PASSED if len(heard) == len(voters) else TrialState.WAITS


class Trials:
    """Runs trial upgrades of plugins on this replica, and keeps their results.

    ``run`` is the background task. The other methods are called on the engine's loop and do not block.
    """

    def __init__(self, machine: Machine, me: Member, run_in_worker: RunInWorker) -> None:
        self.run_in_worker = run_in_worker
        self._machine, self._me = machine, me
        self._begun: list[_Copy] = []
        self._has_begun = trio.Event()
        self._results: dict[str, VersionTried] = {}  # for the newest trial of each plugin
        machine.on_trial = self._begin

    def result(self, fsm_name: str, number: int) -> VersionTried | None:
        """Return this replica's result from a dry run of a plugin upgrade, or None if it has no result yet.

        ``number`` identifies the dry run: it is the revision at which the run began.
        """
        found = self._results.get(fsm_name)
        return found if found is not None and found.number == number else None

    def is_under_way(self, fsm_name: str, number: int) -> bool:
        return any((copy.name, copy.number) == (fsm_name, number) for copy in self._begun)

    def _begin(self, command: TryVersion) -> None:
        for earlier in [copy for copy in self._begun if copy.name == command.fsm_name]:
            earlier.close()
            self._begun.remove(earlier)
        if self._machine.registry.can_run(command.fsm_name, command.version, command.digest):
            self._begun.append(_Copy(self._machine, command))
            self._has_begun.set()

    async def run(self) -> None:
        """Run each trial upgrade that begins, one at a time, until cancelled."""
        try:
            while True:
                await self._has_begun.wait()
                self._has_begun = trio.Event()
                while self._begun:
                    copy = self._begun[0]
                    try:
                        state, error = await self._try(copy)
                    except MemoryError as too_much:
                        # Fail the trial, not the replica. Otherwise the trial would stop the replica again at every
                        # start.
                        _log.warning("%s version %d cannot be tried: out of memory", copy.name, copy.version)
                        state, error = b"", _said(too_much)
                    if copy not in self._begun:
                        continue  # a newer trial has replaced it
                    self._begun.remove(copy)
                    if copy.generation == self._machine.generation:
                        self._results[copy.name] = VersionTried(
                            copy.name, copy.number, self._me.peer_id, self._me.incarnation, state, error
                        )
        finally:
            for copy in self._begun:
                copy.close()

    async def _try(self, copy: _Copy) -> tuple[bytes, str]:
        trial = self._machine.system.trials.get(copy.name)
        if trial is None or trial.number != copy.number or copy.generation != self._machine.generation:
            copy.close()  # the trial had ended before this replica reached its log entry
            return b"", ""
        gathered: list[tuple[str, Any, Any]] = []
        try:
            for rows in copy.view.rows(ROWS_A_SLICE):
                gathered += rows
                if len(gathered) >= ROWS_A_LOAD:
                    batch, gathered = gathered, []
                    await self.run_in_worker(lambda batch=batch: copy.add(batch))  # type: ignore[misc]
                else:
                    await trio.lowlevel.checkpoint()
                # The rows of the copy are being freed.
                if copy.is_closed or copy.generation != self._machine.generation:
                    return b"", ""
        finally:
            copy.close()
        outcome: tuple[bytes, str] = await self.run_in_worker(lambda: copy.upgrade(gathered))
        return outcome


class _Copy:
    """A copy of the part of the state that a plugin upgrade may touch, on which the upgrade is tried.

    ``view`` is a frozen view of the live tables, from which the rows are copied. It is created, read and closed on the
    engine's loop. A worker thread adds the rows to the copy and runs the upgrade.
    """

    def __init__(self, machine: Machine, command: TryVersion) -> None:
        self.name, self.version, self.number = command.fsm_name, command.version, machine.revision
        self.generation = machine.generation
        active = machine.system.manifest
        reads = [fsm.fsm_name for fsm in machine.registry.class_of(self.name, self.version).reads]
        names = dict.fromkeys(name for name in (self.name, *reads) if name in active)
        self._machine = Machine(machine.registry)
        self._machine.run_as(machine, names)
        tables = [table for table in machine.tables if table.owner in names or table.name in TIMER_TABLES]
        self.view: FrozenView = machine.tables.freeze(tables)
        self.is_closed = False

    def add(self, rows: Sequence[tuple[str, Any, Any]]) -> None:
        tables = self._machine.tables
        for name, key, row in rows:
            if not name.startswith(f"{SYSTEM}/") or (key[0] if name == _PLACES else row.fsm) == self.name:
                tables[name].rows[key] = row

    def upgrade(self, rows: Sequence[tuple[str, Any, Any]]) -> tuple[bytes, str]:
        """Add ``rows``, the final batch, to this copy of the state, and run the plugin's upgrade on the copy.

        Return ``(state digest, "")`` on success, or ``(b"", error text)`` on failure.
        """
        self.add(rows)
        machine = self._machine
        # Use the newest rules at every cluster level. That is safe, because a trial's result is proposed as a command
        # and is never recomputed in a replay.
        why_not = why_not_after(machine.registry.class_of(self.name, self.version), type(machine.active_fsms()[0]))
        try:
            with at_level(machine.level):
                error = TypeError(why_not) if why_not else machine.upgrade(self.name, self.version)
        except MemoryError as too_much:  # a copy that does not fit into memory must not stop the replica
            error = too_much
        if error is None:
            machine.tables.commit()
        if error is not None:
            _log.warning("%s version %d cannot be activated", self.name, self.version, exc_info=error)
            return b"", _said(error)
        return machine.fingerprint(), ""

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self.view.close()


def _said(error: BaseException) -> str:
    """Format an exception as one short line. This works even if the exception's ``__str__`` (plugin code) raises."""
    name = type(error).__name__
    try:
        text = " ".join(str(error).encode(errors="replace").decode().split())
    except BaseException:
        text = ""
    return f"{name}: {text}"[:MAX_ERROR_CHARS] if text else name


_PLACES: Final = f"{SYSTEM}/timer_places"
