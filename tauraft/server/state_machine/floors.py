"""Chooses the revision at which a cluster continues after it has replaced another one, by restore, recover or heal.

The new cluster must never repeat a revision, because fencing tokens and ids are made from revisions. The restored state
does not show which revisions were used: the old cluster may have gone on after the backup, and other clusters may have
been restored from the same backup.

The new cluster therefore starts at the current time in microseconds, and counts up from there. No cluster uses a
million revisions a second, so its revision never overtakes the clock. The current time is thus higher than every
revision that was issued earlier.

Two simpler rules would not work. Adding a constant to the backup's revision would give the same revisions twice if one
backup is restored twice. Adding a safety margin to the time would put the revision ahead of the clock, so a later
restore could choose a lower revision.

The chosen revision stays below 2^53 until the year 2255, so JSON and JavaScript represent it exactly.
"""

from __future__ import annotations

from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.records import dataclass

BLIND_STEP: Final = 1 << 40  # added if the clock cannot be trusted; no cluster runs this many commands after a backup
MAX_SKEW_NS: Final = 5 * SECOND_NS  # a clock is considered wrong if it is more than this behind the state's last write


@dataclass(frozen=True, slots=True)
class Floor:
    """The revision at which a restored cluster continues.

    ``revision`` is normally the current time in microseconds, which is higher than any revision of the old cluster. If
    a clock was found to be wrong, that is not guaranteed, and ``is_certain`` is False.
    """

    revision: int
    is_certain: bool


def choose_floor(highest: int, now_ns: int, written_ns: int) -> Floor:
    """Return a revision that is higher than any issued by the clusters that this restore replaces.

    ``highest`` is their highest known revision. ``now_ns`` is this host's wall clock, and ``written_ns`` is the time of
    the last write in the restored state.
    """
    by_time = max(now_ns, written_ns) // 1_000
    if by_time <= highest:
        return Floor(highest + BLIND_STEP, is_certain=False)
    return Floor(by_time, is_certain=now_ns >= written_ns - MAX_SKEW_NS)
