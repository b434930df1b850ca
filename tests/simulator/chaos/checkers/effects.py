"""Checks how a cluster prepares, undoes and writes the effects of its entries (SAFETY 113, 114).

- The whole state is the same before and after the leader prepares an entry, or plays the entries in flight.
- After a member has written the effects, it has the state that the leader had at the end of the preparation.
- No member runs a third-party handler for a committed entry, except in a migration.
- No plain entry tries to. The product refuses such a call, and would report it as the plugin's failure.

The first two checks copy the state, so they take a sample of the entries. No check draws a random number.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from typing import Any, Final, TypeAlias
from unittest.mock import patch

import msgpack

from tauraft.core import Entry
from tauraft.protocol.system import Activate
from tauraft.server.state_machine import Batch, Machine
from tauraft.server.state_machine.effects.recording import Recording
from tauraft.server.state_machine.handlers.monitor import HandlerMonitor
from tauraft.server.state_machine.logged_commands import read_command
from tauraft.util.names import is_bundled
from tests.simulator.chaos.checkers.invariants import fail_the_story

State: TypeAlias = dict[str, Any]  # by the name of each part
STRIDE: Final = 3


class WrongEffects(AssertionError):
    """An entry has left traces before its commit, or has not done on a member what it did on the leader."""


@contextmanager
def checking_effects(*, stride: int = STRIDE, diverging: Collection[str] = ()) -> Iterator[None]:
    """Check every machine in this process for the duration of the block.

    The states are compared at every ``stride``-th log index. ``diverging`` names the plugins whose rows may differ between
    members, because they ran on each member below level 8.
    """
    checker = _Checker(stride, diverging)
    with ExitStack() as patches:
        for owner, name, check in (
            (Machine, "prepare", checker.prepare),
            (Machine, "after", checker.after),
            (Machine, "apply", checker.apply),
            (Recording, "effects", checker.note_result),
            (HandlerMonitor, "call", checker.call),
        ):
            patches.enter_context(patch.object(owner, name, _around(getattr(owner, name), check)))
        yield


def _around(method: Callable[..., Any], check: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *arguments, **options: check(method, *arguments, **options)


class _Checker:
    """Each public method takes the product's method that it wraps, and then the arguments of the call."""

    def __init__(self, stride: int, diverging: Collection[str]) -> None:
        self._stride, self._diverging = stride, diverging
        self._expected: dict[tuple[int, int, int], State] = {}  # by the term, the first index and the time of an entry
        self._preparing: tuple[Machine, tuple[int, int, int]] | None = None
        self._calls: list[str] | None = None  # the third-party handlers that run while none should

    def prepare(
        self, prepare: Callable[..., Any], machine: Machine, index: int, term: int, batch: Batch, *rest: Any
    ) -> Any:
        if index % self._stride:
            return prepare(machine, index, term, batch, *rest)
        before, self._preparing = _local_state(machine), (machine, (term, index, batch.now_ns))
        try:
            prepared = prepare(machine, index, term, batch, *rest)
        finally:
            self._preparing = None
        _compare(before, _local_state(machine), f"preparing entry {index} must change nothing")
        return prepared

    def note_result(self, describe: Callable[..., Any], *arguments: Any) -> Any:
        if self._preparing is not None:
            machine, entry = self._preparing
            self._expected[entry] = self._replicated_state(machine)
        return describe(*arguments)

    @contextmanager
    def after(self, after: Callable[..., Any], machine: Machine, entries: Sequence[Any], *rest: Any) -> Iterator[None]:
        before = _local_state(machine) if entries and entries[-1][0] % self._stride == 0 else None
        with ExitStack() as played:
            with self._noting_calls() as calls:
                played.enter_context(after(machine, entries, *rest))
            if calls:
                _fail(f"playing the entries in flight must run no third-party code, but called {calls}")
            yield
        if before is not None:
            _compare(before, _local_state(machine), f"playing the entries up to {entries[-1][0]} must change nothing")

    def apply(self, apply: Callable[..., Any], machine: Machine, entry: Entry, *rest: Any) -> Any:
        # A restore ends the old sessions on a machine that belongs to no replica, and saves the result as a snapshot.
        if not machine.logs_effects or not machine.runner.monitor.namespace or machine.state.ending is not None:
            return apply(machine, entry, *rest)
        was_migrating = bool(machine.state.paused)
        with self._noting_calls() as calls:
            result = apply(machine, entry, *rest)
        batch = machine.batch_of(entry)
        if calls and not (batch.skips_timers and (was_migrating or machine.state.paused or _activates(machine, batch))):
            _fail(f"applying entry {entry.index} must run no third-party code, but called {calls}")
        number, count = batch.piece
        expected = self._expected.get((entry.term, entry.index - number, batch.now_ns))
        if expected is not None and batch.effects and number == count - 1:
            _compare(expected, self._replicated_state(machine), f"entry {entry.index} must give the leader's state")
        return result

    def call(self, call: Callable[..., Any], monitor: HandlerMonitor, plugin: str, name: str, *rest: Any) -> Any:
        if not is_bundled(plugin):
            if monitor.is_in_plain_entry:
                _fail(f"a plain entry must run no third-party code, but called {plugin}/{name}")
            if self._calls is not None:
                self._calls.append(f"{plugin}/{name}")
        return call(monitor, plugin, name, *rest)

    @contextmanager
    def _noting_calls(self) -> Iterator[list[str]]:
        outer, self._calls = self._calls, []
        try:
            yield self._calls
        finally:
            self._calls = outer

    def _replicated_state(self, machine: Machine) -> State:
        """Describe what all members must agree on. Their rows may be of other classes, so this takes the digests."""
        machine.tables.fold(machine.tables.stale_rows)
        state = _shared_parts(machine)
        for table in machine.tables:
            is_local = table.is_staged or (table.is_hidden and not is_bundled(table.owner))
            if table.digest and not (is_local or table is machine.system.pieces or table.owner in self._diverging):
                state[f"the digest and size of {table.name}"] = table.digest, table.size_bytes
        # A run moves a session that ends in portions to the last place. Writing the effects does so on no member.
        state["the order of the sessions"] = [
            one.id for one in machine.sessions if one.expires_ns > machine.state.now_ns
        ]
        state["the outcomes"] = list(machine.answers.outcomes)
        # Each member adds a roll call itself, from the changes of an applied entry.
        state["the session events"] = [one for one in machine.session_runner.events if one.kind != "roll-call"]
        return state


def _shared_parts(machine: Machine) -> State:
    state, sessions = machine.state, machine.sessions
    return {
        "the counters": (*state.counters(), state.level, state.paused, state.quota_bytes),
        **{
            f"session {one.id}": [*msgpack.unpackb(one.encode()), one.kept_bytes, one.uncounted_bytes]
            for one in sessions
        },
        "the request ids": list(machine.state.requests.records.values()),
        "the totals of the request ids": _attributes(machine.state.requests, "records", "changes"),
        "the lookups of the sessions": _attributes(sessions, "_by_id", "_hashes", "_presences", "_views", "observer"),
        "the presences": {peer_id: sessions.presences(peer_id) for peer_id in sessions._presences},
    }


def _local_state(machine: Machine) -> State:
    """Describe everything that an undo must put back, including what only this member has."""
    machine.tables.fold(machine.tables.stale_rows)
    state = _shared_parts(machine)
    for table in machine.tables:
        if table.rows or table.digest:  # a dormant plugin may wake, which adds its empty tables
            state[f"the rows of {table.name}"] = dict(dict.items(table.rows))
            state[f"the keys of {table.name}"] = list(table.rows)
            state[f"the digest and size of {table.name}"] = table.digest, table.size_bytes
    state["the checksums of the answers"] = dict(machine.answers.checkpoints.answers)
    state["the order of the sessions"] = [one.id for one in machine.sessions]
    state["the metrics"] = machine.counts.quota_refusals, machine.counts.evicted_records
    return state


def _attributes(owner: object, *left_out: str) -> dict[str, Any]:
    return {name: copy(value) for name, value in vars(owner).items() if name not in left_out}


def _activates(machine: Machine, batch: Batch) -> bool:
    return any(type(read_command(machine.runner, item[4])) is Activate for item in batch.items)


def _compare(expected: State, found: State, rule: str) -> None:
    if expected != found:
        part = next(name for name in expected | found if expected.get(name) != found.get(name))
        ours, theirs = expected.get(part), found.get(part)
        if isinstance(ours, dict) and isinstance(theirs, dict):
            ours, theirs = list(ours.items()), list(theirs.items())
        if isinstance(ours, list) and isinstance(theirs, list):
            ours, theirs = next(
                pair for pair in zip([*ours, None], [*theirs, None], strict=False) if pair[0] != pair[1]
            )
        _fail(f"{rule}, but there is a difference in {part}: expected {ours!r:.400}, found {theirs!r:.400}")


def _fail(message: str) -> None:
    error = WrongEffects(message)
    fail_the_story(error)  # the product would take the error for a handler's
    raise error
