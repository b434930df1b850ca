"""What a member adds to its health reports, for the maintenance of whichever member leads."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, TypeAlias

from tauraft.limits import SECOND_NS
from tauraft.server.replica.health.frames import Transfer

QUARANTINE_NS: Final = 3_600 * SECOND_NS  # a former slow leader is not chosen as a successor for this long
Versions: TypeAlias = Mapping[str, int]  # by the name of the plugin


class Remarks:
    """The parts of ``maintenance`` write these facts, and ``HealthMonitor`` sends them."""

    def __init__(self) -> None:
        # The plugins that have been upgraded or retired, and for which this replica needs no other version any more.
        # It also has ``SYSTEM`` once no entry below level 8 is left that ran a third-party plugin.
        self.cleared: Versions = {}
        self.transfer = Transfer()  # the last transfer of leadership that this member has made on request
        self.led_slowly_ns: int | None = None

    def was_slow_leader(self, now_ns: int) -> bool:
        """Return whether this replica recently led with a slow disk, even if it could not transfer its leadership.

        "Slow" means much slower than another voter's disk, and "recently" means within ``QUARANTINE_NS``.
        """
        return self.led_slowly_ns is not None and now_ns - self.led_slowly_ns < QUARANTINE_NS
