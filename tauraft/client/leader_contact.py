"""Decides whether a client's watches are cut off from the cluster (docs/internals/watches.md).

A lack of events does not show whether a watch is cut off or its rows are simply unchanged. While a client has watches,
it therefore probes its replica (``protocol``). The watches are cut off if a probe is not answered in time. This
covers every cause: no connection, a replica without a leader, and one that is frozen, far behind or unable to write.

Like the session that owns it, this class never awaits. Times are CLOCK_BOOTTIME in ns.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from tauraft.client.waiters import NEVER
from tauraft.limits import SECOND_NS
from tauraft.protocol import PROBE, Link

PROBE_EVERY_NS: Final = 3 * SECOND_NS
# An election, a move to another replica and the start of a relay all normally take less than this.
CUT_OFF_AFTER_NS: Final = 4 * SECOND_NS


class LeaderContact:
    """Periodically checks that the client's replica can reach a leader, with one probe in flight at a time.

    It runs between ``start`` and ``stop``, and the owner calls ``on_time`` at ``due_ns``. The callback ``reschedule``
    is called when ``due_ns`` changes, and ``changed`` when ``is_cut_off`` does.
    """

    def __init__(
        self, clock: Callable[[], int], reschedule: Callable[[], object], changed: Callable[[], object]
    ) -> None:
        self._clock, self._reschedule, self._changed = clock, reschedule, changed
        self.is_cut_off = False
        self.due_ns = NEVER
        self._is_started = False
        self._link: Link | None = None
        self._is_probing = False
        self._sent_ns = 0  # When the unanswered probe was sent on the current link.

    def start(self) -> None:
        if not self._is_started:
            self._is_started = True
            self._wake_in(CUT_OFF_AFTER_NS if self._is_probing else PROBE_EVERY_NS)

    def stop(self) -> None:
        self._is_started, self.is_cut_off, self.due_ns = False, False, NEVER

    def take_over(self, other: LeaderContact) -> None:
        """Copy the probing state of a lost session, so that an ongoing outage is still reported in the new session."""
        self._is_started, self._is_probing = other._is_started, other._is_probing
        self.is_cut_off, self.due_ns = other.is_cut_off, other.due_ns
        other.stop()
        self._reschedule()

    def link_up(self, link: Link) -> None:
        self._link = link
        if self._is_probing:
            self._send()

    def link_down(self) -> None:
        self._link = None

    def on_time(self) -> None:
        if self._is_probing:
            self.due_ns = NEVER
            self._set_cut_off(True)
        else:
            self._probe()

    def answered(self) -> None:
        self._is_probing = False
        if not self._is_started:
            return
        if self._clock() - self._sent_ns >= CUT_OFF_AFTER_NS:
            # Probe again, because such a late answer only shows that the replica was up to date long ago.
            self._probe()
        else:
            self._wake_in(PROBE_EVERY_NS)
            self._set_cut_off(False)

    def _probe(self) -> None:
        self._is_probing = True
        self._wake_in(CUT_OFF_AFTER_NS)
        self._send()

    def _send(self) -> None:
        if self._link is not None:
            self._sent_ns = self._clock()
            self._link.send(PROBE)

    def _wake_in(self, delay_ns: int) -> None:
        self.due_ns = self._clock() + delay_ns
        self._reschedule()

    def _set_cut_off(self, is_cut_off: bool) -> None:
        if is_cut_off != self.is_cut_off:
            self.is_cut_off = is_cut_off
            self._changed()
