"""Runs with the code of the first release, in a process of its own: brings a state to the end of its log, and writes it out.

In:  JSON as the argument. ``log``: a copy of the log, since opening it writes to it; ``snapshots``: a directory, only read; ``founders``: the
     first members; ``plugins``: as MODULE or MODULE:NAME, beside those that are installed; ``target``: the file to write.
Out: msgpack values in that file: first what the state is, or ``why`` there is none, then its rows in lists.

``tauraft`` is the released one here, so its modules are imported by name: this release has others.
"""

from __future__ import annotations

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
    pack, errors = import_module("msgpack").packb, import_module("tauraft.errors")
    storage_error = import_module("tauraft.storage.log_store").StorageError
    failed: list[str] = []  # plugins that this code cannot use; they matter only if the cluster ran them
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
    """The parent keeps standard input open. If it is killed, its next attempt removes the folder that this process writes to."""
    os.read(0, 1)
    os._exit(1)


def registry_of(given: Sequence[str], failed: list[str]) -> Any:
    """The state machines of the released code, those that others have installed, and those of ``given``."""
    plugins: dict[str, Callable[[], Any]] = {name: partial(resolve_name, name) for name in given}
    for name in BUNDLED:
        plugins[name] = partial(import_module, f"tauraft_plugins.{name}")
    for point in metadata.entry_points(group="tauraft"):
        if point.dist is None or point.dist.name != "tauraft":
            plugins[point.dist.name if point.dist is not None else point.value] = point.load
    registry = import_module("tauraft.plugin_manager").Registry()
    # What a state machine does is told by its name and version. Digests have the names of modules, too, which may have changed.
    type(registry).can_run = lambda self, name, version, digest: (name, version) in self._fsms
    for name, load in plugins.items():
        try:
            plugin = load()
            for fsm in [plugin] if isinstance(plugin, type) else getattr(plugin, "tauraft_fsms", list)():
                registry.add(fsm)
        except Exception as error:
            failed.append(
                f"{name} does not run with the first release ({type(error).__name__}: {error}): install the version of it that the "
                "cluster ran, migrate, and update it then"
            )
    return registry


def replay(log: str, snapshots: str, founders: Iterable[Sequence[Any]], registry: Any) -> tuple[Any, dict[str, Any]]:
    """The state after the last entry of the log, and facts about it. As a leader would, it keeps entries that were not committed yet."""
    messages = import_module("tauraft.core.messages")
    store = open_store(log)
    recovered = store.open()
    machine = import_module("tauraft.node.apply").Machine(registry)
    machine.membership = messages.Membership(voters=frozenset(messages.Member(*founder) for founder in founders))
    restore(machine, snapshots, recovered.first_index - 1)
    index = machine.applied_index
    if index < recovered.first_index - 1:
        raise import_module("tauraft.storage.log_store").StorageError(
            f"its log starts at entry {recovered.first_index}, and {snapshots} has no intact snapshot that reaches it (if the cluster ran "
            "with snapshot_dir, give --snapshot-dir)"
        )
    # If the log differs from the snapshot, it is older: the snapshot came from the leader.
    if index <= recovered.last_index and store.term(index) == machine.applied_term:
        for entry in entries(store, index + 1, recovered.last_index):
            apply(machine, entry)
    store.close()
    return machine, {
        "index": machine.applied_index,
        "term": machine.applied_term,
        "members": sorted([member.peer_id, member.incarnation] for member in machine.membership.all_members()),
        "is_tail_suspect": recovered.is_tail_suspect,
    }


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


def apply(machine: Any, entry: Any) -> None:
    kinds = import_module("tauraft.core.messages").EntryKind
    if entry.kind is kinds.BATCH:
        machine.apply(entry)
        return
    machine.skip(entry.index, entry.term)
    if entry.kind is kinds.CONFIG:
        membership = import_module("tauraft.core.membership")
        try:
            machine.membership = membership.apply_change(machine.membership, membership.decode_change(entry.data))
        except membership.InvalidChange:
            pass  # it had no effect on any replica


def end_sessions(machine: Any) -> None:
    """Their processes have ended. All waits end first, the latest before the others, so that none of them is given what a session had."""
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
