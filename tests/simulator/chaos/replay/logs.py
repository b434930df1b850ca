"""Records the committed log of every cluster in a simulation, so that other machines can replay it afterwards.

The members compact their logs and lose their disks, so the entries are collected while they are applied. Each namespace
has its own log, and a restore begins a new one, which starts from the restored state.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import field
from functools import lru_cache
from typing import Any, Final, TypeVar
from unittest.mock import patch

import trio
from trio.testing import MockClock

from tauraft.core import Entry, Membership, SnapshotMeta
from tauraft.fsm import FSM
from tauraft.records import dataclass
from tauraft.server.replica.applying import Applying
from tauraft.server.state_machine import Machine, Registry
from tauraft.server.state_machine._catalog import BUNDLED

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A machine's state in the encoding of a real snapshot. Each row is (table, key, row)."""

    index: int
    header: bytes
    rows: Sequence[tuple[str, bytes, bytes]]

    @classmethod
    def of(cls, machine: Machine) -> Snapshot:
        view = machine.freeze()
        try:
            return cls(view.index, view.extra, [row for rows in view.slices(1_000) for row in rows])
        finally:
            view.close()

    def load_into(self, machine: Machine) -> None:
        machine.load(SnapshotMeta(self.index, 0, Membership()), self.header, self.rows)


@dataclass(frozen=True, slots=True)
class Release:
    """What a member has installed: the highest cluster level that it supports, and its state machines."""

    newest_level: int
    fsms: tuple[type[FSM], ...]

    @classmethod
    @lru_cache(maxsize=16)
    def of(cls, registry: Registry) -> Release:
        fsms = tuple(registry.class_of(name, version) for name, version, _ in registry.supported())
        return cls(registry.newest_level, fsms)

    @lru_cache(maxsize=16)  # noqa: B019 - a run has few releases
    def merged_with(self, other: Release) -> Release:
        """Return the later of two releases, with the classes that it has removed. That can apply the entries of both."""
        # In a tie, ``other`` wins, because it may have corrected a version that was refused.
        earlier, later = sorted((self, other), key=lambda one: (one.newest_level, len(one.fsms)))
        kept = {(fsm.fsm_name, fsm.version) for fsm in later.fsms}
        removed = [fsm for fsm in earlier.fsms if (fsm.fsm_name, fsm.version) not in kept]
        return Release(later.newest_level, (*later.fsms, *removed))

    @lru_cache(maxsize=16)  # noqa: B019 - a run has few releases
    def registry(self, *, lazily: bool = False) -> Registry:
        """Return a registry that no member has used, and that has loaded the plugins in another order."""
        classes = {(fsm.__module__, fsm.__name__) for fsm in self.fsms} if lazily else ()
        listed = {entry.name: entry for entry in BUNDLED if (entry.module, entry.class_name) in classes}
        registry = Registry([fsm for fsm in reversed(self.fsms) if fsm.fsm_name not in listed], listed.values())
        registry.newest_level = self.newest_level
        Machine(registry)  # registers the system's messages
        return registry


@dataclass(slots=True)
class Log:
    """The entries that one cluster committed after ``start``. It can be pickled.

    ``limits`` maps the dotted name of each lowered limit of the machine to its value in the run.
    ``release`` can apply all entries. ``revisions`` has the revision that the members had at some of the log indexes.
    """

    name: str
    release: Release
    start: Snapshot | None
    limits: Mapping[str, int] = field(default_factory=dict)
    entries: list[Entry] = field(default_factory=list)
    revisions: dict[int, int] = field(default_factory=dict)

    def replaying(self, run: Callable[[Log], T]) -> T:
        """Call ``run`` with this log, under the limits that the members had, and with a clock that stays at 0.

        The plugin ``Fickle`` stores the simulated time in order to diverge. With this clock it is deterministic, so a
        replay needs no exceptions for it.
        """

        async def main() -> T:
            return run(self)

        with ExitStack() as patches:
            for name, value in self.limits.items():
                patches.enter_context(patch(name, value))
            return trio.run(main, clock=MockClock())

    def new_machine(self) -> Machine:
        """Return a machine that is ready to apply the first entry."""
        machine = Machine(self.release.registry())
        if self.start is not None:
            self.start.load_into(machine)
        return machine

    def check_revision(self, machine: Machine) -> None:
        """Raise unless a replaying machine has the members' revision. If it has not, the replay shows little, because
        the ids of its sessions differ from those in the entries.
        """
        expected = self.revisions.get(machine.applied_index, machine.state.revision)
        if machine.state.revision != expected:
            raise AssertionError(
                f"the replay of {self.name} has revision {machine.state.revision} at entry {machine.applied_index}, but the "
                f"members had {expected}"
            )


def _limits() -> dict[str, int]:
    """Return the current value of each integer constant in the modules that apply the log."""
    modules = [
        module
        for name, module in list(sys.modules.items())
        if name.startswith(("tauraft.server.state_machine", "tauraft.fsm"))
    ]
    return {
        f"{module.__name__}.{name}": value
        for module in modules
        for name, value in vars(module).items()
        if name.isupper() and type(value) is int
    }


_USUAL_LIMITS: Final = _limits()


@contextmanager
def recording() -> Iterator[list[Log]]:
    """Record the entries that any replica in this process applies. The list is filled when the block ends."""
    logs: dict[tuple[str, bytes], Log] = {}
    committed: dict[tuple[str, bytes], dict[int, Entry]] = {}
    apply = Applying.apply

    def record(applying: Any, entries: Sequence[Entry]) -> None:
        machine: Machine = applying._machine
        replica = applying._on_entry.__self__
        cluster = replica.roster.namespace, replica.roster.cluster_id
        committed.setdefault(cluster, {}).update((entry.index, entry) for entry in entries)
        if not entries or replica.availability.condition.is_in_doubt or applying.missing_plugin is not None:
            apply(applying, entries)
            return
        release = Release.of(machine.registry)
        if cluster not in logs:
            logs[cluster] = Log(cluster[0], release, Snapshot.of(machine) if machine.applied_index else None)
            logs[cluster].limits = {
                name: value for name, value in _limits().items() if _USUAL_LIMITS.get(name, value) != value
            }
        log = logs[cluster]
        log.release = log.release.merged_with(release)
        apply(applying, entries)
        log.revisions.setdefault(machine.applied_index, machine.state.revision)

    found: list[Log] = []
    with patch.object(Applying, "apply", record):
        yield found
    for cluster, log in logs.items():
        first = 1 if log.start is None else log.start.index + 1
        log.entries = [committed[cluster][index] for index in range(first, max(log.revisions) + 1)]
        found.append(log)
