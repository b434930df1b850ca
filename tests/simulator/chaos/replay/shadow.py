"""Checks that a machine behaves the same after it was loaded from a snapshot as after it replayed the whole log.

The *reference* applies every entry of a recorded log, and never sees a snapshot. The *shadow* loads the reference's
snapshot at random entries, and then follows for a stretch. It must produce the same answers, the same changes for
watchers, and the same checksums at the same entries. At the end of a stretch, both must write the same snapshot.
As on a real member, the rows of the loaded snapshot are read while the reference applies later entries.
Only the shadow leaves unused bundled plugins dormant (SAFETY 104).

The shadow skips the entries between stretches, as a member does that is down or far behind. That also saves CPU time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from itertools import chain
from random import Random
from typing import Final, TypeAlias

from tauraft.core import Entry, EntryKind
from tauraft.limits import SECOND_NS
from tauraft.server.state_machine import Machine
from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.checkers.cron_log import CronLog
from tests.simulator.chaos.checkers.lost_work import LostWork
from tests.simulator.chaos.checkers.queue_items import check_attempts
from tests.simulator.chaos.replay import steps
from tests.simulator.chaos.replay.logs import Log, Snapshot
from tests.simulator.chaos.replay.steps import Differs

STRETCHES: Final = 4  # for each log
MAX_STRETCH_ENTRIES: Final = 200  # two or three checkpoints under load
Stretch: TypeAlias = list[tuple[Entry, steps.Step]]


def check_shadows(logs: Iterable[Log], seed: int, cron_logs: list[CronLog] | None = None) -> Counter[str]:
    """Replay each log with a shadow, and count what was compared. Raises ``SeedFailed``.

    The same replay checks the rules of queue items and of cron, and adds each log's cron checker to ``cron_logs``.
    """
    random, reached = Random(f"shadow of {seed}"), Counter[str]()
    try:
        for log in logs:
            cron = log.replaying(lambda log: _check(log, random, reached))
            if cron_logs is not None:
                cron_logs.append(cron)
    except Exception as error:
        raise SeedFailed(f"seed {seed}: {error!r}") from error
    return reached


def _check(log: Log, random: Random, reached: Counter[str]) -> CronLog:
    reference, shadow = _Reference(log), Machine(log.release.registry(lazily=True))
    entries, done = log.entries, 0
    starts = sorted(random.sample(range(len(entries)), min(STRETCHES, len(entries))))
    for start, next_start in zip(starts, [*starts[1:], len(entries)], strict=True):
        reference.replay(entries[done:start])
        done = min(next_start, start + MAX_STRETCH_ENTRIES)
        snapshot, stretch = reference.replay_during_snapshot(entries[start:done], random.choice((1, 4, 50)))
        shadow = _reload(shadow, snapshot, random)
        _follow(log, reference.machine, shadow, stretch, reached)
        reached["shadow reloaded from a snapshot"] += 1
    reference.replay(entries[done:])
    return reference.cron


class _Reference:
    """Applies all entries of a log, and runs the checkers of the tables after each one."""

    def __init__(self, log: Log) -> None:
        self._log, self.machine = log, log.new_machine()
        self.cron = CronLog(self.machine, stride=4)
        self._lost_work = LostWork()

    def replay(self, entries: Iterable[Entry]) -> None:
        for entry in entries:
            if entry.kind is EntryKind.BATCH:
                self.machine.apply(entry)
                self._check_tables()
            else:
                self.machine.skip(entry.index, entry.term)

    def replay_during_snapshot(self, entries: Iterable[Entry], rows_at_once: int) -> tuple[Snapshot, Stretch]:
        """Return a snapshot from before ``entries``, whose rows were read between them, and the entries' results."""
        with closing(self.machine.freeze()) as view:
            slices, stretch = view.slices(rows_at_once), []
            rows: list[tuple[str, bytes, bytes]] = []
            for entry in entries:
                stretch.append((entry, steps.apply(self.machine, entry)))
                self._log.check_revision(self.machine)
                if entry.kind is EntryKind.BATCH:
                    self._check_tables()
                rows += next(slices, ())
            return Snapshot(view.index, view.extra, [*rows, *chain.from_iterable(slices)]), stretch

    def _check_tables(self) -> None:
        self.cron.after_entry(self.machine)
        check_attempts(self.machine)
        self._lost_work.after_entry(self.machine)


def _reload(shadow: Machine, snapshot: Snapshot, random: Random) -> Machine:
    """Load ``snapshot`` in one of the three ways in which a member does, and return the machine that has it."""
    way = random.choice(("restart", "install", "install a large snapshot"))
    if way == "restart":
        shadow = Machine(shadow.registry)
    elif way == "install a large snapshot":
        shadow.discard_rows()
    snapshot.load_into(shadow)
    return shadow


def _follow(log: Log, reference: Machine, shadow: Machine, stretch: Stretch, reached: Counter[str]) -> None:
    who = f"the shadow of {log.name} that was loaded at entry {shadow.applied_index}"
    loaded_in_second = shadow.state.now_ns // SECOND_NS
    for entry, step in stretch:
        # A loaded machine does not know the answers since the last checkpoint, so it may skip the checkpoints up to and
        # including the first one of the next second (``Checkpoints.restart``).
        may_skip = shadow.state.now_ns // SECOND_NS == loaded_in_second
        found = steps.apply(shadow, entry)
        expected = step._replace(checksums=None) if may_skip and found.checksums is None else step
        steps.must_agree(expected, found, who, reference.registry, entry)
        reached["shadow's checkpoint compared"] += isinstance(found.checksums, dict)
    ours, theirs = _state(reference), _state(shadow)
    differing = sorted(key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key))
    if differing:
        key = differing[0]
        raise Differs(
            f"{who} has another state at entry {shadow.applied_index}: expected {ours.get(key)!r:.400} for {key}, "
            f"found {theirs.get(key)!r:.400}"
        )


def _state(machine: Machine) -> dict[tuple[str, bytes], object]:
    """Return the contents of the machine's snapshot, and the size of each table, which the quota depends on."""
    snapshot = Snapshot.of(machine)
    state: dict[tuple[str, bytes], object] = {(table, key): row for table, key, row in snapshot.rows}
    state["the header", b""] = snapshot.header
    state.update({(f"the size of {table.name}", b""): table.size_bytes for table in machine.tables if table.size_bytes})
    return state
