"""Says whether a replica can serve requests, and if it cannot, why."""

from __future__ import annotations

from collections.abc import Callable

import trio

from tauraft.errors import PluginMissing, Suspended
from tauraft.records import dataclass
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.condition import Condition, Trouble, condition_of, troubles_of_state
from tauraft.server.replica.diagnostics.no_leader_reason import is_election_overdue, why_no_leader
from tauraft.server.replica.disk_trust import DiskTrust
from tauraft.server.replica.full_disk import FullDisk
from tauraft.server.replica.gate import Gate
from tauraft.server.replica.result_check import ResultCheck
from tauraft.server.replica.roster import Roster


@dataclass(frozen=True, slots=True)
class Suspension:
    """The reason why a replica temporarily accepts no commands.

    ``serves_stale`` says whether stale reads still work. If it ``is_brief``, no call fails: even this host's clients
    are disconnected, so that they send their calls again.
    """

    reason: str
    serves_stale: bool
    is_brief: bool = False

    def error(self) -> Suspended:
        return Suspended(f"{self.reason}; the request was not accepted", retry_after=1.0)


class Availability:
    """Collects a replica's troubles from the parts that detect and repair them."""

    def __init__(
        self, roster: Roster, applying: Applying, results: ResultCheck, full_disk: FullDisk, trust: DiskTrust
    ) -> None:
        self._roster, self._machine, self._applying, self._results = roster, roster.machine, applying, results
        self._full_disk, self._trust = full_disk, trust
        self.gate = Gate()
        self.stopped = trio.Event()  # see ``missing_plugin``
        self.dissolved = trio.Event()  # see ``State.ending``
        # Called when the replica stops writing or applying its log.
        self.on_trouble: Callable[[Trouble], object] = lambda trouble: None
        self.relayed_through = ""  # the member that serves this host's clients instead (``service.relay``), if any

    @property
    def condition(self) -> Condition:
        troubles = self._applying.troubles | self._results.troubles | troubles_of_state(self._machine)
        return condition_of(troubles | Trouble.DISK_FULL.when(self._full_disk.reason))

    @property
    def is_disk_full(self) -> bool:
        """Whether this replica is suspended because its log cannot grow."""
        return bool(self._full_disk.reason)

    @property
    def missing_plugin(self) -> PluginMissing | None:
        """Return the error that made this replica stop applying entries, or None.

        A replica that lacks a plugin still stores entries and votes.
        """
        return self._applying.missing_plugin

    @property
    def suspension(self) -> Suspension | None:
        """Return why the replica currently refuses commands and linearizable reads, or None if it accepts them."""
        # Every request asks this, so the whole condition is derived only when there is a reason to give.
        is_brief = False
        if self._full_disk.reason:
            reason = self._full_disk.reason
        elif (difference := self._machine.receipts.difference) is not None:
            reason, is_brief = self._results.why_suspended(difference), self._results.awaits_skip(difference)
            if self.missing_plugin is not None:  # no repair will follow
                reason, is_brief = str(self.missing_plugin), False
        elif self._applying.is_split:
            reason = (
                "the replicas hold different states and no majority of them agrees, so no requests are served; start "
                "the members that are down to restore a majority"
            )
        else:
            return None
        return Suspension(reason, self.condition.has_trusted_rows, is_brief)

    @property
    def answers_commands(self) -> bool:
        """Whether the replica both accepts commands and applies them, which it must do to learn their results."""
        return self.suspension is None and self.missing_plugin is None

    @property
    def unavailable_reason(self) -> str:
        """Return why there is no leader or why the gate is closed, and otherwise "". A brief election has no reason."""
        if not is_election_overdue(self._roster):
            return self.gate.reason
        if (suspension := self.suspension) is not None:
            return suspension.reason
        return why_no_leader(self._roster, is_tail_suspect=self._trust.is_tail_suspect)
