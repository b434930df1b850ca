"""Checks the tables of the bundled plugins that grant holds, after each entry of a log.

- Once a session's cleanup has finished, the session has no hold and no place in a queue.
- No waiter is left waiting for something that it could be granted, and a writer shares its lock with nobody.
- The token of a hold that has ended does not pass as a fencing token.

The rules are computed from the rows of the holds and of the waiters. The plugins' own indexes and counts are not used.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from tauraft.server.state_machine import Machine
from tauraft_plugins.elections.fsm import Elections
from tauraft_plugins.groups.fsm import Groups
from tauraft_plugins.kv.fsm import KeyValue
from tauraft_plugins.locks.fsm import SETTLES_ON_ARRIVAL, Locks
from tauraft_plugins.once.fsm import Once
from tauraft_plugins.partitions.fsm import OFFERS_REASSIGNED, Partitions
from tauraft_plugins.queues.fsm import Queues
from tauraft_plugins.rwlocks.fsm import RwLocks
from tauraft_plugins.semaphores.fsm import Semaphores


class WrongHolds(AssertionError):
    """A plugin's tables break one of the rules."""


def _first_waiters(waiters: Any) -> dict[str, Any]:
    return {key[0]: row for key, row in waiters.range(reverse=True)}


def _check_locks(fsm: Locks) -> Iterator[str]:
    taken = {*fsm.holds, *fsm.cooling}
    for _, request in sorted(fsm.requests.items(), key=lambda pair: (-pair[1].priority, pair[0])):
        if taken.isdisjoint(request.names):
            yield f"a waiter could be granted {request.names}"
        taken.update(request.names)


def _check_rwlocks(fsm: RwLocks) -> Iterator[str]:
    modes = defaultdict(list)
    for (name, _), hold in fsm.holds.items():
        modes[name].append(hold.mode)
        if len(modes[name]) > 1 and "write" in modes[name]:
            yield f"a writer shares {name!r}"
    for name, waiter in _first_waiters(fsm.waiters).items():
        if not modes[name] or "write" not in (waiter.mode, *modes[name]):
            yield f"a waiter could be granted {name!r}"


def _check_semaphores(fsm: Semaphores) -> Iterator[str]:
    used = Counter[str]()
    sizes = defaultdict(set)
    for (name, _), hold in fsm.holds.items():
        used[name] += hold.asked.count
        sizes[name].add(hold.asked.size)
    for name, waiter in _first_waiters(fsm.waiters).items():
        if used[name] + waiter.count <= min(map(fsm.pools[name].limit, {waiter.size, *sizes[name]})):
            yield f"a waiter could be granted permits of {name!r}"


def _check_elections(fsm: Elections) -> Iterator[str]:
    for name in _first_waiters(fsm.candidates).keys() - {*fsm.terms, *fsm.cooling}:
        yield f"a candidate could be elected in {name!r}"


def _check_once(fsm: Once) -> Iterator[str]:
    for name in _first_waiters(fsm.waiters):
        if name not in fsm.runs or fsm.runs[name].state != "running":
            yield f"a caller waits for {name!r}, which nobody runs"


def _check_partitions(fsm: Partitions) -> Iterator[str]:
    for name, worker, partition in fsm.free:
        if next(fsm.takers.under(name, worker), None) is not None:
            yield f"a worker waits although the partition {partition} of {name!r} is free for it"


class Kind(NamedTuple):
    """The names of a plugin's tables of holds and waiters. ``is_hold`` selects the rows that are holds."""

    holds: str
    waiters: str = ""
    check: Callable[[Any], Iterator[str]] = lambda fsm: iter(())
    is_hold: Callable[[Any], object] = lambda row: True


KINDS: Final[dict[type, Kind]] = {
    Locks: Kind("holds", "requests", _check_locks),
    RwLocks: Kind("holds", "waiters", _check_rwlocks),
    Semaphores: Kind("holds", "waiters", _check_semaphores),
    Elections: Kind("terms", "candidates", _check_elections),
    Once: Kind("runs", "waiters", _check_once, lambda row: row.state == "running"),
    Queues: Kind("items", "waiters", is_hold=lambda row: row.state == "claimed"),
    Partitions: Kind("assigned", "takers", _check_partitions, is_hold=lambda row: row.holder),
    Groups: Kind("members"),
    KeyValue: Kind("leases"),
}
# Below these levels, a request could wait for a free lock or partition until the next change.
_CHECKED_FROM: Final[dict[type, int]] = {Locks: SETTLES_ON_ARRIVAL, Partitions: OFFERS_REASSIGNED}


class HoldTables:
    """Follows one log. Call ``after_entry`` once for each entry, with a machine that has just applied it."""

    def __init__(self) -> None:
        self._tokens: dict[Kind, set[int]] = {}  # of the holds after the previous entry
        self._misdirected: set[int] = set()  # the tokens of leases that were transferred to no live session
        self._has_run_old_level: set[Kind] = set()

    def after_entry(self, machine: Machine) -> None:
        for fsm in machine.active_fsms():
            kind = KINDS.get(type(fsm))
            if kind is not None and machine.runner.why_suspended(fsm.fsm_name) is None:
                for problem in self._problems(machine, fsm, kind):
                    raise WrongHolds(f"in {fsm.fsm_name} after entry {machine.applied_index}, {problem}")

    def _problems(self, machine: Machine, fsm: Any, kind: Kind) -> Iterator[str]:
        holds = list(filter(kind.is_hold, dict.values(getattr(fsm, kind.holds).rows)))
        waiters = dict.values(getattr(fsm, kind.waiters).rows) if kind.waiters else ()
        if not (holds or waiters or self._tokens.get(kind)):
            return
        if type(fsm) is KeyValue:  # a transfer does not check its recipient, so such a lease ends with its TTL
            known = {*fsm.leases, *self._tokens.get(kind, ())}  # an untransferred lease's id is its token
            self._misdirected |= {row.token for row in holds if machine.sessions.get(row.session) is None} - known
        owned = [row for row in holds if row.token not in self._misdirected]
        sessions = [row.session if hasattr(row, "session") else row.owner.session for row in owned]
        for session in {*sessions, *(row.ticket.session for row in waiters)}:
            if machine.sessions.get(session) is None:
                yield f"the ended session {session} still holds or waits for something"
        tokens = {row.token for row in holds}
        for token in filter(fsm.is_held, self._tokens.get(kind, tokens) - tokens):
            yield f"the token {token} of an ended hold still passes"
        self._tokens[kind] = tokens
        is_old = kind in self._has_run_old_level or machine.runner.state.level < _CHECKED_FROM.get(type(fsm), 0)
        if is_old and waiters:
            self._has_run_old_level.add(kind)
            return
        self._has_run_old_level.discard(kind)
        yield from kind.check(fsm)
