"""Plays many seeds, in several processes if wanted, for the command line."""

from __future__ import annotations

import gc
import logging
import multiprocessing
import time
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

from tauraft.simulator.world import SeedFailed
from tests.simulator.chaos.dense.runs import play_dense
from tests.simulator.chaos.editing.runs import play_edits
from tests.simulator.chaos.outages.runs import play_outages
from tests.simulator.chaos.past.runs import play_history
from tests.simulator.chaos.runs import Outcome, play
from tests.simulator.chaos.scripts.runs import play_scripts

# A run allocates millions of objects, so the default threshold would cause many full collections.
GC_THRESHOLD: Final = 50_000
# The other kinds of run, by the option that only they have.
PLAYERS: Final[dict[str, Callable[..., Outcome]]] = {
    "subject": play_dense,
    "edits": play_edits,
    "events": play_outages,
    "history_events": play_history,
    "script_events": play_scripts,
}


class Played(NamedTuple):
    """The result of one seed. If it failed, ``outcome`` is None, and the other fields say why."""

    seed: int
    cpu_s: float
    outcome: Outcome | None
    failure: str = ""
    traceback: str = ""


def play_all(seeds: Iterable[int], jobs: int, *, logs: bool = False, **options: Any) -> Iterator[Played]:
    """Yield the result of each seed in order. ``options`` are passed to ``play``, unless one of them is in ``PLAYERS``.

    With one job, the seeds run in this process, whose logging and garbage collection stay changed.
    """
    if jobs == 1:
        _prepare(logs)
        yield from map(partial(_play, options), seeds)
        return
    with multiprocessing.get_context("spawn").Pool(jobs, _prepare, (logs,)) as pool:
        yield from pool.imap(partial(_play, options), seeds)


@contextmanager
def quickly() -> Iterator[None]:
    """Turn off logging and frequent garbage collections for the duration of the block."""
    disabled, thresholds = logging.root.manager.disable, gc.get_threshold()
    logging.disable()
    gc.set_threshold(GC_THRESHOLD)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        logging.disable(disabled)


def _prepare(logs: bool) -> None:
    if not logs:
        logging.disable()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)


def _play(options: dict[str, Any], seed: int) -> Played:
    began_s = time.process_time()
    try:
        outcome = next((PLAYERS[name] for name in options if name in PLAYERS), play)(seed, **options)
    except SeedFailed as failed:
        return Played(seed, time.process_time() - began_s, None, str(failed), traceback.format_exc())
    return Played(seed, time.process_time() - began_s, outcome)
