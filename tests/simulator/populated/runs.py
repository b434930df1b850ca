"""Chooses the events of a seed, and plays them with a verdict after each."""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from random import Random
from typing import Final

import trio

from tauraft.simulator.world import World, run_world
from tests.simulator.chaos.programs import containing_background_work
from tests.simulator.populated.application import Application
from tests.simulator.populated.events import EVENTS, Event
from tests.simulator.populated.processes import Sizes
from tests.simulator.populated.verdict import judge

ROUTINE: Final = [name for name, event in EVENTS.items() if not event.is_gap]
MAX_SHOWN: Final = 8


class PromisesBroken(AssertionError):
    """The application's records contradict the manual."""


@dataclass(frozen=True, slots=True)
class Passed:
    """An event that broke no promise, with what the application counted meanwhile."""

    event: str
    simulated_s: float
    cpu_s: float
    longest_call_s: float
    counts: Counter[str]


def events_of(seed: int) -> list[str]:
    """Return one event, and after a gap also a routine event.

    Only a run's first event meets the burst of all schedules, so consecutive seeds give each event that place in turn.
    """
    first = list(EVENTS)[seed % len(EVENTS)]
    return [first, Random(seed).choice(ROUTINE)] if EVENTS[first].is_gap else [first]


def play(
    seed: int, events: Sequence[str], sizes: Sizes, report: Callable[[Passed], object] = lambda passed: None
) -> None:
    """Play ``events`` in order. Raises ``SeedFailed`` after the first that breaks a promise."""

    async def story(world: World) -> None:
        app = Application(world, sizes)
        await app.start()
        records = app.records
        for name in events:
            began_s, cpu_s = trio.current_time(), time.process_time()
            records.counts.clear()
            records.longest_calls_s.clear()
            await _play_event(app, EVENTS[name])
            if broken := list(dict.fromkeys(records.broken)):
                raise PromisesBroken(f"in {name}: {'; '.join(broken[:MAX_SHOWN])}")
            spent = trio.current_time() - began_s, time.process_time() - cpu_s
            report(Passed(name, *spent, max(records.longest_calls_s.values(), default=0.0), records.counts.copy()))

    with containing_background_work():
        run_world(seed, story)


async def _play_event(app: Application, event: Event) -> None:
    """Play and judge ``event``, but stop at the first broken promise, because a replayed gap takes minutes of CPU time."""

    async def watch() -> None:
        await app.world.wait_until(lambda: bool(app.records.broken), math.inf)
        nursery.cancel_scope.cancel()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(watch)
        await event.play(app)
        await judge(app, event.allowance)
        nursery.cancel_scope.cancel()
