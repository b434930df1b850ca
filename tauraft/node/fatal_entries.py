"""Identifies a log entry whose handler ends the process, and lets `tauraft recover` skip that handler.

A committed entry is applied again at each start, so a handler that exhausts the memory, crashes the interpreter or
never returns would keep the node down permanently.

A ``MemoryError`` can be caught, so the error can name the handler that raised it. If the process crashes instead,
``CrashMarker`` identifies the handler. While a starting node replays its log, the marker records in a small file which
handler is about to run, and the next start reads the file. The file is not synced, because it only has to survive the
process. Once the node has replayed its log, nothing more is written.

A running node never skips anything. Other members may have applied the entry, so skipping it would make the replicas
diverge. Only `tauraft recover` skips a handler. It works offline, and its result is a new cluster.
"""

from __future__ import annotations

import json
import os
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import Final

from tauraft.errors import InvalidOption, Shutdown
from tauraft.node.failures import command_line
from tauraft.records import dataclass
from tauraft.server.state_machine import Handler, Machine, handler_that_raised
from tauraft.util.names import is_bundled

MARKER_FILE: Final = "replaying"
_RECORD_BYTES: Final = 1_024  # fixed, so that each write overwrites the whole previous record


@dataclass(frozen=True, slots=True)
class FatalEntry:
    """A plugin handler call during which the process died.

    ``deaths`` counts the consecutive crashes in this call, and is reset to 0 once they have been reported.
    """

    index: int
    plugin: str
    handler: str
    deaths: int = 1

    def describe(self, what_happened: str, namespace: str, data_dir: str | None) -> str:
        """Return a message that names the fatal log entry and says how to recover.

        ``data_dir`` is None if the node stores its data in memory.
        """
        found = f"{what_happened} in the handler {self.plugin}/{self.handler} while applying log entry {self.index}."
        if data_dir is None:
            return found
        recover = command_line(namespace, data_dir, "recover")
        return (
            f"{found} The entry is committed, so each start applies it again. Fix the cause and restart, or stop all "
            "members and begin a new cluster without this call: "
            f"`{recover} --skip-entry {self.index}:{self.plugin}`"
        )


@contextmanager
def naming_out_of_memory(machine: Machine, namespace: str, data_dir: str | None) -> Iterator[None]:
    """Turn a handler's ``MemoryError``, also inside an exception group, into a ``Shutdown`` that names the entry."""
    try:
        yield
    except (MemoryError, ExceptionGroup) as raised:
        error: BaseException | None = raised
        while isinstance(error, BaseExceptionGroup):
            group = error.subgroup(MemoryError)
            error = None if group is None else group.exceptions[0]
        handler = handler_that_raised(error) if isinstance(error, MemoryError) else None
        if handler is None:
            raise
        entry = FatalEntry(machine.applied_index + 1, *handler)
        raise Shutdown(entry.describe("the process ran out of memory (MemoryError)", namespace, data_dir)) from error


class CrashMarker:
    """Records in a file which plugin handler is running, so that the next start can tell which one crashed.

    The handlers of bundled plugins are not recorded, so clusters without other plugins have no overhead. The file is
    only a diagnostic, so disk errors are ignored.
    """

    def __init__(self, directory: str) -> None:
        self._path = os.path.join(directory, MARKER_FILE)
        self._descriptor: int | None = None
        self._machine: Machine | None = None
        self._is_marked = False
        self.last_death: FatalEntry | None = None
        with suppress(OSError, ValueError, TypeError), open(self._path, "rb") as file:
            self.last_death = FatalEntry(*json.load(file))

    def acknowledge(self) -> None:
        """Record that the last crash (``last_death``) has been reported as an error.

        The next start then retries the handler that crashed, instead of reporting the same error.
        """
        assert self.last_death is not None
        self._write(replace(self.last_death, deaths=0))
        self.close()

    def watch(self, machine: Machine) -> None:
        """Record which handler of ``machine`` is running, until ``finish`` or ``close`` is called."""
        self._machine, machine.runner.monitor.observer = machine, self

    def entering(self, handler: Handler) -> None:
        machine = self._machine
        # Queries and metrics run outside the tables' write scope. They are not in the log, so a restart never repeats
        # them.
        if machine is None or is_bundled(handler[0]) or not machine.tables.in_scope:
            return
        index, last = machine.applied_index + 1, self.last_death
        self._write(FatalEntry(index, *handler, last.deaths + 1 if last and last.index == index else 1))
        self._is_marked = True

    def left(self, outer: Handler | None) -> None:
        if self._is_marked:
            self._is_marked = False
            self._write(None)
            if outer is not None:
                self.entering(outer)

    def finish(self) -> None:
        """Stop recording which handler is running, and delete ``MARKER_FILE``.

        Call this when the whole log has been replayed.
        """
        exists = self._descriptor is not None or self.last_death is not None
        self.close()
        if exists:
            with suppress(OSError):
                os.remove(self._path)

    def close(self) -> None:
        """Stop recording, and leave the file as it is."""
        if self._machine is not None:
            self._machine.runner.monitor.observer = None
            self._machine = None
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None

    def _write(self, entry: FatalEntry | None) -> None:
        record = b"" if entry is None else json.dumps([entry.index, entry.plugin, entry.handler, entry.deaths]).encode()
        with suppress(OSError):
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
            os.pwrite(self._descriptor, record.ljust(_RECORD_BYTES), 0)


class SkippedByRecovery(Exception):
    """Raised instead of running a handler that the operator told ``tauraft recover`` to skip.

    An operator skips a handler that crashes the process. The command then fails as if its handler had raised an
    ordinary exception.
    """


class OfflineReplay:
    """Monitors plugin handlers while ``tauraft recover`` replays the log, and skips the ones that the operator chose.

    ``chosen`` lists the handlers to skip, as pairs of a log index and a plugin. A skipped handler's command fails. The
    other commands in the same log entry are still applied, because they may come from other clients.
    """

    def __init__(
        self, machine: Machine, chosen: Collection[tuple[int, str]], directory: str, namespace: str, data_dir: str
    ) -> None:
        self._machine, self._chosen, self._marker = machine, frozenset(chosen), CrashMarker(directory)
        self._where = namespace, data_dir
        self.skipped: list[tuple[int, str, str]] = []  # index, plugin, handler

    def report_last_death(self, without: Collection[str] = ()) -> None:
        """Raise ``Shutdown`` if an earlier process died in a plugin handler that ``tauraft recover`` would run again.

        The error is a one-time warning. If the operator repeats the command, the handler runs. ``without`` names the
        plugins that are left out.
        """
        death = self._marker.last_death
        if death is None or not death.deaths or death.plugin in without:
            return
        if (death.index, death.plugin) not in self._chosen:
            self._marker.acknowledge()
            text = death.describe("an earlier process died", *self._where)
            raise Shutdown(
                f"{text}. Nothing was done, to avoid another crash. If you have fixed the cause, repeat this command, "
                "which then runs that handler again."
            )

    def check_all_matched(self) -> None:
        """Raise ``InvalidOption`` if a ``--skip-entry`` option has matched no handler in the entries applied so far."""
        for index, plugin in sorted(self._chosen - {skipped[:2] for skipped in self.skipped}):
            # An index beyond the applied log may still match one of the entries that the recovery adds to end the old
            # sessions.
            if index <= self._machine.applied_index or not len(self._machine.sessions):
                raise InvalidOption(
                    f"--skip-entry {index}:{plugin} matches nothing: this node's log has no such entry after its "
                    "snapshot, or the entry runs no handler of that plugin. Nothing was done.",
                    option="skip-entry",
                )

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Track which plugin handler is running during the ``with`` block, so that a crash can be traced to it.

        If a handler runs out of memory, raise a ``Shutdown`` that names the handler.
        """
        self._marker.watch(self._machine)
        self._machine.runner.monitor.observer = self
        try:
            with naming_out_of_memory(self._machine, *self._where):
                yield
        finally:
            self._marker.close()

    def entering(self, handler: Handler) -> None:
        index = self._machine.applied_index + 1
        if (index, handler[0]) in self._chosen:
            self.skipped.append((index, *handler))
            raise SkippedByRecovery
        self._marker.entering(handler)

    def left(self, outer: Handler | None) -> None:
        self._marker.left(outer)
