"""Replays a log that no replica is running, and finds out what is lost if other code wrote that log.

Below level 8, the log has commands but no answers. The evidence is that of an ordinary start (docs/internals/replays.md):
receipts, saved digests, and the ids of the sessions that sent the commands. From level 8 on, only a migration needs
third-party code, and its switch has a checksum of the result. ``tauraft recover`` reports what this module finds,
and ``tauraft reset-plugin`` refuses to go on (docs/internals/new-clusters.md).
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from typing import Final

from tauraft.core import Entry, EntryKind, InvalidChange, Membership, SnapshotMeta, apply_change, decode_change
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.packing import unpack_bytes
from tauraft.node.evidence_file import SavedDigests, SavedEvidence
from tauraft.protocol import AnswerKind
from tauraft.protocol.system import Activate
from tauraft.server.replica import SnapshotMover, entries_after
from tauraft.server.state_machine import Machine, UnopenedSessions, levels, receipts_in
from tauraft.storage.log_store import LogStore
from tauraft.util.names import SYSTEM

MAX_LISTED: Final = 20  # kinds of commands in one warning


class Tally:
    """Counts commands by kind, and remembers the first and the last log entry of each kind."""

    def __init__(self) -> None:
        self._kinds: dict[str, tuple[int, int, int]] = {}

    def add(self, kind: str, index: int) -> None:
        count, first, _ = self._kinds.get(kind, (0, index, index))
        self._kinds[kind] = count + 1, first, index

    def __bool__(self) -> bool:
        return bool(self._kinds)

    def __str__(self) -> str:
        listed = [
            f"{kind} ({count} in entry {first})" if first == last else f"{kind} ({count} in entries {first} to {last})"
            for kind, (count, first, last) in self._kinds.items()
        ]
        more = f", and {len(listed) - MAX_LISTED} other kinds" if len(listed) > MAX_LISTED else ""
        return ", ".join(listed[:MAX_LISTED]) + more


class StoppedLog:
    """Brings ``machine`` up to date with the open ``log``, and notes where the results may be wrong."""

    def __init__(self, machine: Machine, log: LogStore, saved: SavedEvidence) -> None:
        self.machine, self._log, self._saved = machine, log, saved
        self.dropped: Collection[str] = ()  # the caller lists the plugins whose rows and failures do not matter
        self.changed = Tally()  # what the entries have changed in another way than their receipts say
        self._matched_at = 0  # an entry after all of those, at which every saved digest matched
        self._has_other_code = False
        self.lost = Tally()  # the commands of sessions that the replay has not opened
        self.differing: list[str] = []  # the plugins whose rows or timers differ from the saved digests
        self.unchecked_from = 0  # the first entry whose commands may have other results that no digest would show
        self._failed = Tally()  # the commands that failed, and that no digest vouches for
        self._differed_at = 0

    async def load(self, mover: SnapshotMover, *, at_least: int = 0, is_logged: bool = True) -> SnapshotMeta | None:
        """Load the newest snapshot, if it reaches the log and the index ``at_least``. Raises ``PluginMissing``."""
        await mover.read_ahead(self.machine, is_logged=is_logged)
        meta = mover.restore_newest(self.machine, max(at_least, self._log.first_index - 1))
        if mover.missing is not None:
            raise mover.missing
        return meta

    def replay(
        self, *, has_other_code: Callable[[], bool] = lambda: False, uses_logged_receipts: bool = True
    ) -> Iterator[Entry]:
        """Apply, check and yield each remaining entry, committed or not. The caller decides when to stop.

        ``has_other_code`` returns whether any of the original code is known to have been missing so far.
        """
        machine, start = self.machine, self.machine.applied_index
        if not continues_from(self._log, start, machine.applied_term):
            return
        logged = receipts_in(entries_after(self._log, start) if uses_logged_receipts else ())
        machine.receipts.expect([*logged, *self._saved.receipts], start)
        sessions = UnopenedSessions(machine.state.revision)
        for entry in entries_after(self._log, start):
            commands_before, has_receipt = machine.state.user_commands, entry.index in machine.receipts.expected
            is_old = machine.state.level < levels.LOGS_EFFECTS
            if entry.kind is EntryKind.BATCH:
                self._apply(entry, sessions, may_differ=is_old or self._is_in_doubt)
            else:
                machine.skip(entry.index, entry.term)
                machine.membership = membership_after(machine.membership, entry)
            self._has_other_code |= has_other_code() or bool(self.changed)
            self._check(lacks_receipt=is_old and not has_receipt and machine.state.user_commands != commands_before)
            yield entry

    @property
    def _is_in_doubt(self) -> bool:
        return bool(self.changed or self.lost or self.differing or self.unchecked_from)

    def _apply(self, entry: Entry, sessions: UnopenedSessions, *, may_differ: bool) -> None:
        machine = self.machine
        if machine.conversion.row is None and _has_checked_switch(machine, entry):  # its migration was given up
            self.unchecked_from = self.unchecked_from or entry.index
        outcomes, events = machine.apply(entry)
        if (difference := machine.receipts.difference) is not None:
            self.changed.add(difference.what, difference.index)
            machine.receipts.difference, self._matched_at = None, 0
        unopened = sessions.find(outcomes, events)
        failed = {outcome[:2] for outcome in outcomes if outcome.kind is AnswerKind.ERROR}
        for session, sequence, _, _, payload, *_ in machine.batch_of(entry).items if failed and may_differ else ():
            if (session, sequence) in failed:
                for plugin, tag in commands_in(payload):
                    if session in unopened:
                        self.lost.add(f"{plugin}/{tag}", entry.index)
                    elif plugin not in self.dropped:
                        self._failed.add(f"{plugin}/{tag}", entry.index)

    def _check(self, *, lacks_receipt: bool) -> None:
        """Check the entry that was applied last. Pass whether it ran commands for which there is no receipt."""
        machine, saved = self.machine, self._saved
        if machine.applied_index == saved.of_third_party.entry:
            self._compare(saved.of_third_party, SavedDigests.of_third_party(machine))
        if machine.applied_index == saved.of_all.entry:
            self._compare(saved.of_all, SavedDigests.of_all(machine))
            self.unchecked_from = 0
            if not self.differing:
                self._failed, self._matched_at = Tally(), machine.applied_index
        elif self._has_other_code and lacks_receipt:
            self.unchecked_from = self.unchecked_from or machine.applied_index

    def _compare(self, saved: SavedDigests, now: SavedDigests) -> None:
        if found := [name for name in saved.differing(now) if name not in (*self.dropped, *self.differing)]:
            self.differing += found
            self._differed_at, self._has_other_code = saved.entry, True

    def warnings(self) -> list[str]:
        """Return the sentences that tell an operator what the replay has lost, or may have lost."""
        found = []
        if self.lost:
            found.append(f"these commands are lost, because the replay could not identify their sessions: {self.lost}.")
        if self.changed and self._matched_at and not self.differing:
            found.append(
                f"the replay has other results than the first run for {self.changed}, but the rows that are kept were "
                f"the same again at log entry {self._matched_at}."
            )
        elif self.changed:
            found.append(
                f"the replay has other results than the first run for {self.changed}. Acknowledged writes may be "
                "missing, or have other revisions. Check that data."
            )
        if self.differing:
            found.append(
                f"the replay gave {', '.join(self.differing)} other rows or timers than this node had at log entry "
                f"{self._differed_at}. Acknowledged writes may be missing, or have other revisions. Check that data."
            )
        if self.unchecked_from:
            found.append(
                f"the commands from log entry {self.unchecked_from} on were replayed without some of the original code, "
                "and their results cannot be checked. Writes that the missing code made to other plugins are lost, and "
                "writes that name a revision or token may be. Check the data that was written last."
            )
        if self._failed and (self._has_other_code or self.lost):
            found.append(f"these commands failed in the replay, and may have succeeded originally: {self._failed}.")
        return found


def _has_checked_switch(machine: Machine, entry: Entry) -> bool:
    """Return whether ``entry`` switches a plugin to its next version, and has a checksum of the result."""
    items = machine.batch_of(entry).items if Activate.tag.encode() in entry.data else ()
    commands = (machine.registry.decode(payload) for session, _, _, _, payload, *_ in items if not session)
    return any(isinstance(command, Activate) and command.rehearsed for command in commands)


def continues_from(log: LogStore, index: int, term: int) -> bool:
    """Return whether ``log`` continues from this position. A snapshot that disagrees with the log has replaced it."""
    return log.first_index - 1 <= index <= log.last_index and log.term(index) == term


def membership_after(membership: Membership, entry: Entry) -> Membership:
    if entry.kind is EntryKind.CONFIG:
        with suppress(InvalidChange):  # the entry had no effect on any replica
            return apply_change(membership, decode_change(entry.data))
    return membership


def commands_in(payload: bytes) -> Iterator[tuple[str, str]]:
    """Yield the plugin and the tag of a command, or of each command in a transaction or a gateway's request."""
    try:
        plugin, tag = names_of(payload)
        parts = unpack_bytes(payload)[2].get("commands", ()) if plugin == SYSTEM else ()
    except Exception:  # a command may have failed because it is malformed
        plugin, tag, parts = "unreadable", "command", ()
    if not parts:
        yield plugin, tag
    for part in parts:
        yield from commands_in(part)
