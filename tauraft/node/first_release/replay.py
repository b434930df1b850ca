"""Applies the log of the first release with that release's own code, and writes out the resulting state.

This file runs as a script in a child process. Its argument is a JSON object with these keys:

- ``log``: a copy of the log, because opening a log writes to it.
- ``snapshots``: the snapshot directory, which is only read.
- ``founders``: the cluster's first members.
- ``plugins``: additional plugins that have no entry point, as MODULE or MODULE:NAME.
- ``target``: the file to write.

The file receives a sequence of msgpack values. The first describes the state, or has the key ``why`` if the state could
not be loaded. Each of the others is a list of rows.

In the child process, the package ``tauraft`` is version 0.1.0. This script loads its modules with
``importlib.import_module``, because the type checker would check ``import`` statements against the current version.
"""

from __future__ import annotations

import inspect
import json
import os
import sys
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from importlib import import_module, metadata
from pkgutil import resolve_name
from typing import Any, Final

BUNDLED: Final = (
    "barriers", "counters", "cron", "elections", "fencing", "groups", "kv", "locks", "once", "queues", "rates"
)  # fmt: skip
READ_BYTES: Final = 4 << 20
ROWS_A_SLICE: Final = 1_000


def main() -> None:
    threading.Thread(target=end_with_parent, daemon=True).start()
    asked = json.loads(sys.argv[1])
    support_lazy_annotations()
    pack, errors = import_module("msgpack").packb, import_module("tauraft.errors")
    storage_error = import_module("tauraft.storage.log_store").StorageError
    failed: list[str] = []  # plugins that failed to load; this matters only if the cluster ran them
    os.umask(0o077)
    with open(asked["target"], "xb") as file:
        try:
            registry = registry_of(asked["plugins"], failed)
            machine, facts = replay(asked["log"], asked["snapshots"], asked["founders"], registry)
            end_sessions(machine)
        except errors.PluginMissing as error:
            file.write(pack({"why": "; ".join([str(error), *failed]), "package": error.package}))
        except (errors.TauraftError, storage_error) as error:
            file.write(pack({"why": str(error), "package": ""}))
        else:
            view = machine.freeze()
            file.write(pack({**facts, "extra": view.extra}))
            for rows in view.slices(ROWS_A_SLICE):
                file.write(pack(rows))


def end_with_parent() -> None:
    """Exit when the parent process dies, which closes standard input.

    This process must not outlive its parent, because the next migration attempt deletes this process's output folder.
    """
    os.read(0, 1)
    os._exit(1)


def support_lazy_annotations() -> None:
    """Let the first release find the tables of a state machine whose annotations are evaluated lazily.

    tauraft 0.1.0 finds tables by reading annotations from the class's ``__dict__``. But ``__dict__`` has
    no annotations unless the module uses ``from __future__ import annotations``. Without this workaround, a state
    machine in a module that lacks that import would silently have no tables.
    """
    fsm: Any = import_module("tauraft.fsm")
    released = fsm._tables_of

    def tables_of(cls: type) -> Any:
        if "__annotations__" not in vars(cls):
            cls = type(
                cls.__name__, (), {"__annotations__": inspect.get_annotations(cls), "__module__": cls.__module__}
            )
        return released(cls)

    fsm._tables_of = tables_of


def registry_of(given: Sequence[str], failed: list[str]) -> Any:
    """Return a registry of the first release's state machines, the installed third-party ones, and those in ``given``.

    A message is added to ``failed`` for each plugin that cannot be loaded.
    """
    plugins: dict[str, Callable[[], Any]] = {name: partial(resolve_name, name) for name in given}
    for name in BUNDLED:
        plugins[name] = partial(import_module, f"tauraft_plugins.{name}")
    for point in metadata.entry_points(group="tauraft"):
        if point.dist is None or point.dist.name != "tauraft":
            plugins[point.dist.name if point.dist is not None else point.value] = point.load
    registry = import_module("tauraft.plugin_manager").Registry()
    # Compare only names and versions. That release's digests include module names, which may have changed since.
    type(registry).can_run = lambda self, name, version, digest: (name, version) in self._fsms
    for name, load in plugins.items():
        try:
            plugin = load()
            for fsm in [plugin] if isinstance(plugin, type) else getattr(plugin, "tauraft_fsms", list)():
                registry.add(fsm)
        except Exception as error:
            failed.append(
                f"{name} does not run with tauraft 0.1.0 ({type(error).__name__}: {error}): "
                "install the version that the cluster ran, migrate, and then upgrade it"
            )
    return registry


def replay(log: str, snapshots: str, founders: Iterable[Sequence[Any]], registry: Any) -> tuple[Any, dict[str, Any]]:
    """Apply the whole log, and return the machine and a description of its state.

    Entries that were not committed yet are applied too, as a new leader would apply them.
    """
    messages = import_module("tauraft.core.messages")
    store = open_store(log)
    recovered = store.open()
    machine = import_module("tauraft.node.apply").Machine(registry)
    machine.membership = messages.Membership(voters=frozenset(messages.Member(*founder) for founder in founders))
    restore(machine, snapshots, recovered.first_index - 1)
    index = machine.applied_index
    if index < recovered.first_index - 1:
        raise import_module("tauraft.storage.log_store").StorageError(
            f"the old log starts at entry {recovered.first_index}, and {snapshots} has no intact snapshot of the "
            "earlier entries (if the cluster ran with snapshot_dir, pass --snapshot-dir)"
        )
    failures = Failures(machine.revision)
    # If the log disagrees with the snapshot, the snapshot came from the leader and is newer, so the log is ignored.
    if index <= recovered.last_index and store.term(index) == machine.applied_term:
        for entry in entries(store, index + 1, recovered.last_index):
            apply(machine, entry, failures)
    store.close()
    return machine, {
        "index": machine.applied_index,
        "term": machine.applied_term,
        "members": sorted([member.peer_id, member.incarnation] for member in machine.membership.all_members()),
        "is_tail_suspect": recovered.is_tail_suspect,
        "failed": failures.commands,
    }


class Failures:
    """Collects the commands whose failure suggests that a plugin's code is not the code that the cluster ran.

    Such a command cannot be decoded, makes its handler crash, or names a session that the replay has not opened.
    """

    def __init__(self, first_revision: int) -> None:
        self._first_revision, self._opened = first_revision, set[int]()
        self.commands: list[tuple[int, bytes]] = []  # the log index and the payload of each

    def note(self, index: int, items: Iterable[Sequence[Any]], outcomes: Iterable[Any], events: Iterable[Any]) -> None:
        self._opened.update(event.session for event in events if event.kind == "opened")
        errors = import_module("tauraft.errors")
        failed = {outcome[:2]: errors.decode(outcome.data) for outcome in outcomes if outcome.kind.name == "ERROR"}
        for session, sequence, _, _, payload in items:
            is_unknown = session > self._first_revision and session not in self._opened
            if is_unknown or isinstance(failed.get((session, sequence)), (errors.CommandFailed, errors.InvalidCommand)):
                self.commands.append((index, payload))


def open_store(log: str) -> Any:
    if any(name.endswith(".duckdb") for name in os.listdir(log)):  # storage="duckdb"
        return import_module("tauraft.storage.duckdb_log").DuckDBLog(log, must_exist=True)
    return import_module("tauraft.storage.segment_log").SegmentLog(log, must_exist=True)


def restore(machine: Any, snapshots: str, at_least: int) -> None:
    """Load the newest snapshot, if there is one."""
    reader = import_module("tauraft.storage.snapshot_store").SnapshotStore(snapshots).newest(max(0, at_least))
    if reader is not None:
        chunks = import_module("tauraft.node.snapshots").ParquetRows().read(reader)
        machine.load(reader.meta, reader.manifest.extra, (row for chunk in chunks for row in chunk))
        reader.close()


def entries(store: Any, first: int, last: int) -> Iterator[Any]:
    while first <= last:
        for entry in store.read(first, last + 1, READ_BYTES):
            yield entry
            first = entry.index + 1


def apply(machine: Any, entry: Any, failures: Failures) -> None:
    kinds = import_module("tauraft.core.messages").EntryKind
    if entry.kind is kinds.BATCH:
        failures.note(entry.index, machine.batch_of(entry).items, *machine.apply(entry))
        return
    machine.skip(entry.index, entry.term)
    if entry.kind is kinds.CONFIG:
        membership = import_module("tauraft.core.membership")
        try:
            machine.membership = membership.apply_change(machine.membership, membership.decode_change(entry.data))
        except membership.InvalidChange:
            pass  # the entry had no effect on any replica


def end_sessions(machine: Any) -> None:
    """End all sessions, because their processes have exited.

    First, all waiting commands are withdrawn, newest to oldest. Otherwise ending one session could grant its locks to
    the waiters of another.
    """
    system, batch = import_module("tauraft.system.messages"), import_module("tauraft.node.batch")
    waits = [(wait.revision, session.id, at) for session in machine.sessions for at, wait in session.tickets.items()]
    commands = [system.Withdraw(session, sequence, 0, True) for _, session, sequence in sorted(waits, reverse=True)]
    commands += [system.Close(session.id) for session in machine.sessions]
    item = import_module("tauraft.node.replica").Item
    items = [item(0, 0, 0, 0, machine.registry.encode(command)) for command in commands]
    messages = import_module("tauraft.core.messages")
    data = batch.encode_batch(machine.now_ns, machine.wall_ns, "", items)
    machine.apply(messages.Entry(machine.applied_index + 1, machine.applied_term, messages.EntryKind.BATCH, data))


if __name__ == "__main__":
    main()
