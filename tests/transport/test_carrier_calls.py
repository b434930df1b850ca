"""Limits how many of tauraft's functions are called for a round trip on a real connection."""

from __future__ import annotations

import os
import sys

import pytest
import trio

from tauraft.engine.fast_path import begin
from tests.counting import Counter, budget
from tests.transport.carriers import linked

ROUND_TRIPS = 20
MEASURED_CALLS = 35


@pytest.mark.skipif(not hasattr(os, "eventfd"), reason="tasks read it, which takes half as many again")
@pytest.mark.dependency_internals
def test_a_round_trip_stays_within_its_function_call_budget() -> None:
    async def story() -> int:
        fast_path = begin()
        try:
            return await count()
        finally:
            if fast_path is not None:
                fast_path.end()

    async def count() -> int:
        async with linked() as link, trio.open_nursery() as nursery:
            here, there = await link.open()
            arrived = trio.Event()

            def answer(messages: list[bytes]) -> None:
                for message in messages:
                    there.send(message)
                there.carrier.flush()

            nursery.start_soon(there.run, answer)
            nursery.start_soon(here.run, lambda messages: arrived.set())
            counts, counter, before = [], Counter(), sys.getprofile()
            sys.setprofile(counter)
            try:
                for _ in range(ROUND_TRIPS):
                    arrived, counter.calls = trio.Event(), 0
                    here.send(bytes(100))
                    here.carrier.flush()
                    await arrived.wait()
                    counts.append(counter.calls)
            finally:
                sys.setprofile(before)
            nursery.cancel_scope.cancel()
        return sorted(counts)[ROUND_TRIPS // 4]

    assert trio.run(story) <= budget(MEASURED_CALLS)
