"""The counters' routes in the JSON API."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from tauraft.http import Call, route
from tauraft_primitives.counters.messages import Add, Count, Reset


@dataclass(frozen=True, slots=True)
class CounterValue:
    value: int


@dataclass(frozen=True, slots=True)
class CounterReset:
    previous: int


@route("POST", "/counters/{name}/add")
async def add_to_counter(call: Call, name: str, n: int = 1) -> CounterValue:
    """Add `n`, which is 1 by default and may be negative, and return the new value."""
    return CounterValue(await call.submit(Add(name, n)))


@route("GET", "/counters/{name}")
async def get_counter(call: Call, name: str) -> CounterValue:
    """Read a counter. The value is 0 if the counter was never changed."""
    return CounterValue(await call.query(Count(name)))


@route("PUT", "/counters/{name}")
async def set_counter(call: Call, name: str, value: int) -> CounterReset:
    """Set a counter, and return its previous value."""
    return CounterReset(await call.submit(Reset(name, value)))


ROUTES: Final = (add_to_counter, get_counter, set_counter)
