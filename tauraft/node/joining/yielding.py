"""Keeps a restored or recovered cluster from serving while a rival answers (SAFETY 111).

``cluster_detector`` reports each answer of a rival that has a leader. This module decides whether this cluster *yields* to
that rival. It then closes the replica's gate, and prolongs the hold-off, which outlasts a restart and covers the rival's
holders once the rival has stopped.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from tauraft.errors import TauraftError
from tauraft.formation import began_ns, is_derived, is_older_relative
from tauraft.limits import SECOND_NS
from tauraft.protocol.system import ProlongHoldOff
from tauraft.server.replica import Availability, Intake, Rival, Roster

# After this long without a rival, the cluster is production, and a forgotten host that is switched on must not stop it.
SETTLED_AFTER_NS: Final = 24 * 3600 * SECOND_NS
SILENCE_S: Final = 15  # a rival that has not answered for this long counts as stopped; an election is much shorter


class Yielding:
    """Create this before the replica runs. It does nothing unless the cluster's id is a derived one."""

    def __init__(self, roster: Roster, availability: Availability, intake: Intake) -> None:
        self._roster, self._availability, self._intake = roster, availability, intake
        self._machine, self._clock = roster.machine, roster.clock
        self.is_derived = is_derived(roster.cluster_id)
        self._answered_ns: dict[bytes, int] = {}  # when each rival to which this member has yielded last answered
        self._answering: set[bytes] = set()
        self._hold_off_ns = 0  # the longest that this member has seen, which may be the operator's choice
        is_alone = self.is_derived and roster.raft.membership.voters == {roster.me}
        self._is_first_search = is_alone and not _has_run(roster)  # of the cluster's life
        if is_alone:
            availability.gate.add(self._why_searching)

    @property
    def is_watchful(self) -> bool:
        """Whether the detector should search often, because an answer would keep this cluster from granting holds."""
        return bool(self._answering) or self._is_in_first_hold_off

    def rivals(self) -> list[Rival]:
        """Return the rivals to which this member yields now. The replica forgets those that `tauraft heal` dissolves."""
        return [rival for rival in self._roster.rivals.known() if rival.cluster_id in self._answering]

    def note_answer(self, rival: bytes) -> None:
        """Yield to a cluster with data that has just shown that it has a leader, if the rule requires that."""
        if not self._must_yield(rival):
            return
        self._answered_ns[rival] = self._clock.monotonic_ns()
        self._answering.add(rival)
        self._availability.gate.add(self._why_yielding)
        self._hold_off_ns = max(self._hold_off_ns, self._machine.hold_off.needed_ns())
        with suppress(
            TauraftError
        ):  # there is no leader or the level is too low, and the next answer proposes it again
            self._intake.propose_system(ProlongHoldOff(self._hold_off_ns))

    def note_search(self, search_began_ns: int) -> None:
        """Stop yielding to the rivals that had long been silent when a search began, and have not answered it."""
        since_ns = search_began_ns - SILENCE_S * SECOND_NS
        self._answering = {rival for rival in self._answering if self._answered_ns[rival] > since_ns}
        self._is_first_search = False
        self._availability.gate.remove(self._why_searching)
        if not self._answering:
            self._availability.gate.remove(self._why_yielding)

    def _must_yield(self, rival: bytes) -> bool:
        if self._is_first_search:
            return True
        if rival in self._answered_ns and self._clock.monotonic_ns() - self._answered_ns[rival] < SETTLED_AFTER_NS:
            return True
        if self._is_young and is_older_relative(rival, self._roster.cluster_id):
            return True
        # A member that still replays its log may see a hold-off that ended long ago.
        return (
            self._roster.is_leader
            and self._machine.applied_term == self._roster.raft.term
            and self._is_in_first_hold_off
        )

    @property
    def _is_young(self) -> bool:
        return self._clock.wall_ns() - began_ns(self._roster.cluster_id) < SETTLED_AFTER_NS

    @property
    def _is_in_first_hold_off(self) -> bool:
        """Whether the cluster has yet to grant a hold. The hold-off of a cluster that `tauraft heal` has kept does not count."""
        machine = self._machine
        decision = machine.system.decisions.get(0)
        is_kept = decision is not None and decision.cluster_id == self._roster.cluster_id
        return self.is_derived and machine.hold_off.ends_ns is not None and not is_kept

    def _why_searching(self) -> str:
        # The pause could end sessions, so it is limited to a cluster that has granted nothing yet.
        if not (self._is_first_search or self._is_in_first_hold_off):
            return ""
        return "this cluster was restored or recovered, and first searches for others of its name for a few seconds"

    def _why_yielding(self) -> str:
        if not (rivals := self.rivals()):
            return ""
        return (
            f"this cluster ({self._roster.cluster_id.hex()}) was restored or recovered, but another cluster of this name "
            f"({', '.join(rival.cluster_id.hex() for rival in rivals)}) is running, and could grant the same locks. "
            "Keep one of them with `tauraft heal --keep ID`, or stop the nodes of all others and run `tauraft set-aside` "
            f"on each. This cluster serves {SILENCE_S} s after the last of the others has stopped. Restore a backup on one "
            "host only, and give a drill a key of its own"
        )


def _has_run(roster: Roster) -> bool:
    """Return whether a member that has just been opened has run on this disk before."""
    has_announced = roster.machine.system.announcement_of(roster.peer_id, roster.me.incarnation) is not None
    return has_announced or roster.raft.last_index > roster.machine.applied_index
