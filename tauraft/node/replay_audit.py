"""Finds out what was lost when a log is replayed with other code than the code that wrote it.

The log has commands but no answers, so the evidence is that of an ordinary start (docs/internals/replays.md): receipts,
saved digests, and the ids of the sessions that sent the commands. ``tauraft recover`` reports what this module finds, and
``tauraft reset-plugin`` refuses to go on (docs/internals/new-clusters.md).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Final

from tauraft.core import Entry, EntryKind
from tauraft.fsm.codec import names_of
from tauraft.fsm.packing import unpack_bytes
from tauraft.machine import Machine, UnopenedSessions, receipts_in
from tauraft.names import SYSTEM
from tauraft.node.evidence_file import Evidence, SavedDigests
from tauraft.protocol import AnswerKind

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


class ReplayAudit:
    """Applies log entries to ``machine``, which has loaded its snapshot, and notes where the results may be wrong.

    ``entries`` are read ahead for their receipts. The plugins in ``dropped`` are about to be deleted, so their rows and
    failures do not matter.
    """

    def __init__(self, machine: Machine, saved: Evidence, dropped: Collection[str], entries: Iterable[Entry]) -> None:
        self._machine, self._saved, self._dropped = machine, saved.of_all, dropped
        self._of_third_party = saved.of_third_party
        self._unopened = UnopenedSessions(machine.revision)
        machine.receipts.expect([*receipts_in(entries), *saved.receipts], machine.applied_index)
        self.changed = Tally()  # what the entries have changed in another way than their receipts say
        self._matched_at = 0  # an entry after all of those, at which every saved digest matched
        self._has_receipt = False  # whether the last entry had one
        self._has_other_code = False
        self.lost = Tally()  # the commands of sessions that the replay has not opened
        self.differing: list[str] = []  # the plugins whose rows or timers differ from the saved digests
        self.unchecked_from = 0  # the first entry whose commands may have other results that no digest would show
        self._failed = Tally()  # the commands that failed, and that no digest vouches for
        self._commands_before = self._differed_at = 0

    def apply(self, entry: Entry) -> None:
        """Apply one entry, except for a change of the membership. Call ``check`` after each entry."""
        machine = self._machine
        self._commands_before = machine.user_commands
        if entry.kind is not EntryKind.BATCH:
            machine.skip(entry.index, entry.term)
            return
        self._has_receipt = entry.index in machine.receipts.expected
        outcomes, events = machine.apply(entry)
        if (difference := machine.receipts.difference) is not None:
            self.changed.add(difference.what, difference.index)
            machine.receipts.difference, self._matched_at = None, 0
        unopened = self._unopened.find(outcomes, events)
        failed = {outcome[:2] for outcome in outcomes if outcome.kind is AnswerKind.ERROR}
        for session, sequence, _, _, payload, *_ in machine.batch_of(entry).items if failed else ():
            if (session, sequence) in failed:
                for plugin, tag in commands_in(payload):
                    if session in unopened:
                        self.lost.add(f"{plugin}/{tag}", entry.index)
                    elif plugin not in self._dropped:
                        self._failed.add(f"{plugin}/{tag}", entry.index)

    def check(self, *, has_other_code: bool) -> None:
        """Check the entry that was applied last. Pass whether any of the original code is known to have been missing."""
        machine = self._machine
        self._has_other_code |= has_other_code or bool(self.changed)
        if machine.applied_index == self._of_third_party.entry:
            self._compare(self._of_third_party, SavedDigests.of_third_party(machine))
        if machine.applied_index == self._saved.entry:
            self._compare(self._saved, SavedDigests.of_all(machine))
            self.unchecked_from = 0
            if not self.differing:
                self._failed, self._matched_at = Tally(), machine.applied_index
        elif self._has_other_code and not self._has_receipt and machine.user_commands != self._commands_before:
            self.unchecked_from = self.unchecked_from or machine.applied_index

    def _compare(self, saved: SavedDigests, now: SavedDigests) -> None:
        if found := [name for name in saved.differing(now) if name not in (*self._dropped, *self.differing)]:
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
