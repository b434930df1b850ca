"""Decides what a replica does when the log gives it other results than the log first had (SAFETY 99).

The evidence comes from ``server.state_machine.replay.receipts``, from sessions that a replay has not opened, and from
the node's saved digests. ``applying`` replaces the state. docs/internals/replays.md has the design.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from tauraft.core import Index, Raft
from tauraft.errors import PluginMissing
from tauraft.protocol.system import Suspend
from tauraft.server.replica.condition import Trouble
from tauraft.server.replica.stored_log import entries_after
from tauraft.server.state_machine import (
    AGAIN_NS,
    REVISIONS,
    Difference,
    Machine,
    Outcome,
    SessionEvent,
    UnopenedSessions,
    levels,
    receipts_in,
)
from tauraft.storage.log_store import LogStore
from tauraft.util.names import is_bundled

DIFFERED_AGAIN: Final = "its effects on other data differed between members again, soon after they had been repaired"


class ResultCheck:
    """Checks the replay of one replica's log, and tracks a difference until the state has been replaced."""

    def __init__(self, raft: Raft, machine: Machine, store: LogStore) -> None:
        self.replay_end: Index = 0  # the log's last index at the start, or 0 if there is no replay to check any more
        # ``node.edited_code.replay_check`` sets the next four attributes.
        self.check_saved: Callable[[], object] = lambda: None  # called after each replayed entry
        self.forget_saved: Callable[[], object] = lambda: None
        self.saved_at: Index = 0
        self.recover_command = "tauraft recover"
        # If ``may_skip`` allows it, ``skip`` makes the node close this replica and try to get past the difference.
        self.may_skip: Callable[[Difference], bool] = lambda difference: False
        self.skip: Callable[[], object] = lambda: None
        self.has_met_unopened = False  # whether the replay has dropped a command of a session that it never opened
        self.is_from_replay = False  # whether the current difference was found in the replay
        self.wanted: tuple[int, Index] | None = None  # a term, and an index that its leader's snapshot must include
        self._raft, self._machine, self._receipts = raft, machine, machine.receipts
        self._unopened, self._generation = UnopenedSessions(machine.state.revision), machine.generation
        self._last: tuple[frozenset[str], int] = frozenset(), 0  # the suspects and the time of the last difference
        self._suspensions: list[Suspend] = []
        self._all_reached_ns: int | None = None
        start = raft.log.applied
        if store.last_index > start and not all(is_bundled(name) for name, *_ in machine.registry.supported()):
            self.replay_end = store.last_index
            if machine.state.level < levels.LOGS_EFFECTS:
                self._receipts.expect(receipts_in(entries_after(store, start)), start)

    @property
    def troubles(self) -> Trouble:
        is_replaying = self._machine.applied_index < min(self.replay_end, self._raft.commit)
        return Trouble.REPLAYING.when(is_replaying) | Trouble.TAIL_UNAPPLIED.when(not self.may_propose)

    @property
    def may_propose(self) -> bool:
        """Whether the replay has ended. A start that fails must not have announced or activated anything."""
        return self._machine.applied_index >= min(self.replay_end, self._raft.last_index)

    def replayed(self, outcomes: Sequence[Outcome], events: Sequence[SessionEvent]) -> None:
        """Look for evidence in the entry that was just applied. Call this while ``replay_end`` is set."""
        machine, receipts = self._machine, self._receipts
        if machine.generation == self._generation and receipts.difference is None:
            is_unopened = machine.state.level < levels.LOGS_EFFECTS and bool(self._unopened.find(outcomes, events))
            self.has_met_unopened |= is_unopened
            self.check_saved()
            # The first run may have dropped these commands too, so better evidence takes precedence.
            is_covered = bool(receipts.expected) or machine.applied_index <= self.saved_at
            if is_unopened and receipts.third_party and not is_covered:
                receipts.difference = receipts.difference or Difference(machine.applied_index, REVISIONS)
        if machine.applied_index >= self.replay_end and receipts.difference is None:
            self.replay_end = 0

    def found(self, difference: Difference, now_ns: int) -> None:
        """Record that the replica has stopped applying because of ``difference``."""
        self.is_from_replay, self.wanted = self._machine.applied_index <= self.replay_end, None
        if self.is_from_replay:
            return
        self.forget_saved()  # the digests of a wrong state would refuse a replay that corrects it
        earlier, at_ns = self._last
        again = earlier & difference.suspects if now_ns - at_ns < AGAIN_NS else frozenset()
        self._last = again or difference.suspects, now_ns
        manifest = self._machine.system.manifest
        if len(again) == 1 and self._raft.me in self._raft.membership.voters:
            self._suspensions = [
                Suspend(one, manifest[one].version, DIFFERED_AGAIN) for one in again if one in manifest
            ]

    def take_suspensions(self) -> list[Suspend]:
        due, self._suspensions = self._suspensions, []
        return due

    def heard_leader(self, term: int, last_index: Index) -> None:
        """Want a snapshot of the leader's whole log, because this replica's code may get any of its entries wrong."""
        self._all_reached_ns = None
        if self.wanted is None or self.wanted[0] != term:
            self.wanted = term, last_index

    def all_reached_for_ns(self, is_connected: Callable[[str], bool], now_ns: int) -> int:
        """Return the time since all other voters were connected without a leader. Until then, one may yet start."""
        others = self._raft.membership.voters - {self._raft.me}
        if self._all_reached_ns is None and all(is_connected(voter.peer_id) for voter in others):
            self._all_reached_ns = now_ns
        return 0 if self._all_reached_ns is None else now_ns - self._all_reached_ns

    def describe(self, difference: Difference) -> str:
        found = (
            f"applying the log up to entry {difference.index} changed {difference.what} in another way than when "
            "those entries first ran"
        )
        suspects = " or ".join(self._suspects(difference))
        if self._machine.state.level < levels.LOGS_EFFECTS:
            return (
                f"{found}. They are from before cluster level {levels.LOGS_EFFECTS}, so they run the installed handlers, "
                f"and a handler of {suspects} was edited or is not deterministic"
            )
        return (
            f"{found}. Either a migration of {suspects}, or a handler in an entry from before cluster level "
            f"{levels.LOGS_EFFECTS}, was edited or is not deterministic, or this member's memory is faulty"
        )

    def awaits_skip(self, difference: Difference) -> bool:
        """Return whether the node will soon try to get past ``difference``, unless a leader appears."""
        return self.is_from_replay and self._raft.leader is None and self.may_skip(difference)

    def why_suspended(self, difference: Difference) -> str:
        if self.awaits_skip(difference):
            return f"this member is about to check its data, because {self.describe(difference)}"
        if self.is_from_replay and self._raft.leader is None:
            return str(self.refusal(difference))
        advice = ". Start the former leader, or restart this member" if self._raft.leader is None else ""
        return f"this member needs the leader's state, because {self.describe(difference)}{advice}"

    def refusal(self, difference: Difference) -> PluginMissing:
        """Return the error for a replica that has found ``difference``, and cannot fetch another member's state."""
        is_old = self._machine.state.level < levels.LOGS_EFFECTS
        when = f"`tauraft status` says that {'plugins may be edited' if is_old else 'no old code is needed any more'}"
        lines = [
            f"{self.describe(difference)}. No other member has supplied the right state, so this node does not serve; "
            "its data is unchanged.",
            "To keep all data:",
            "  1. Restore the code with which this node last served.",
            f"  2. Start the node, and deploy the edit once {when}.",
            "If that code is lost, wrong or not deterministic, stop all members and do one of these:",
            f"  - Accept the installed code's results with `{self.recover_command} --plugin MODULE:CLASS`.",
            f"  - Delete the plugin's data by passing `--without {self._suspects(difference)[0]}` instead.",
            "Either can lose what the plugin wrote to other plugins, and later writes that depend on it. The command "
            "lists them before it asks.",
        ]
        return PluginMissing("\n".join(lines))

    def _suspects(self, difference: Difference) -> list[str]:
        return sorted(difference.suspects or [fsm.fsm_name for fsm in self._receipts.third_party]) or ["NAME"]
