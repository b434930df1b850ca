"""Checks that a machine behaves the same after it was loaded from a snapshot as after it replayed the whole log.

The *reference* applies every entry of a recorded log, and never sees a snapshot. The *shadow* loads the reference's
snapshot at random entries, and then follows for a stretch. It must produce the same answers, the same changes for
watchers, and the same checksums at the same entries. At the end of a stretch, both must write the same snapshot.

The shadow skips the entries between stretches, as a member does that is down or far behind. That also saves CPU time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from random import Random
from typing import Final

from tauraft.core import Entry, EntryKind
from tauraft.limits import SECOND_NS
from tauraft.machine import Machine
from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.checkers.cron_log import CronLog
from tests.simulator.chaos.checkers.queue_items import check_attempts
from tests.simulator.chaos.replay import steps
from tests.simulator.chaos.replay.logs import Log, Snapshot
from tests.simulator.chaos.replay.steps import Differs

STRETCHES: Final = 4  # for each log
MAX_STRETCH_ENTRIES: Final = 200  # two or three checkpoints under load


def check_shadows(logs: Iterable[Log], seed: int, cron_logs: list[CronLog] | None = None) -> Counter[str]:
    """Replay each log with a shadow, and count what was compared. Raises ``SeedFailed``.

    The same replay checks cron's rules, and adds each log's checker to ``cron_logs``.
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
    reference, shadow = log.new_machine(), Machine(log.release.registry())
    entries, done, cron = log.entries, 0, CronLog(reference, stride=4)
    starts = sorted(random.sample(range(len(entries)), min(STRETCHES, len(entries))))
    for start, next_start in zip(starts, [*starts[1:], len(entries)], strict=True):
        _replay(reference, entries[done:start], cron)
        shadow = _reload(shadow, Snapshot.of(reference), random)
        done = min(next_start, start + MAX_STRETCH_ENTRIES)
        _follow(log, reference, shadow, entries[start:done], reached, cron)
        reached["shadow reloaded from a snapshot"] += 1
    _replay(reference, entries[done:], cron)
    return cron


def _replay(reference: Machine, entries: Iterable[Entry], cron: CronLog) -> None:
    for entry in entries:
        if entry.kind is EntryKind.BATCH:
            reference.apply(entry)
            cron.after_entry(reference)
            check_attempts(reference)
        else:
            reference.skip(entry.index, entry.term)


def _reload(shadow: Machine, snapshot: Snapshot, random: Random) -> Machine:
    """Load ``snapshot`` in one of the three ways in which a member does, and return the machine that has it."""
    way = random.choice(("restart", "install", "install a large snapshot"))
    if way == "restart":
        shadow = Machine(shadow.registry)
    elif way == "install a large snapshot":
        shadow.discard_rows()
    snapshot.load_into(shadow)
    return shadow


def _follow(
    log: Log, reference: Machine, shadow: Machine, entries: Iterable[Entry], reached: Counter[str], cron: CronLog
) -> None:
    who = f"the shadow of {log.name} that was loaded at entry {shadow.applied_index}"
    loaded_in_second = shadow.now_ns // SECOND_NS
    for entry in entries:
        # A loaded machine does not know the answers since the last checkpoint, so it may skip the checkpoints up to and
        # including the first one of the next second (``Checkpoints.restart``).
        may_skip = shadow.now_ns // SECOND_NS == loaded_in_second
        expected, found = steps.apply(reference, entry), steps.apply(shadow, entry)
        if may_skip and found.checksums is None:
            expected = expected._replace(checksums=None)
        steps.must_agree(expected, found, who, reference.registry, entry)
        log.check_revision(reference)
        if entry.kind is EntryKind.BATCH:
            cron.after_entry(reference)
            check_attempts(reference)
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
    state.update({(f"the size of {table.name}", b""): table.size_bytes for table in machine.tables})
    return state
