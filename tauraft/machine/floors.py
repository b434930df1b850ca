"""Chooses the revision at which a cluster continues after it has replaced another one, by restore, recover or heal.

The replaced cluster may have issued revisions, and therefore fencing tokens and ids, that the remaining state does not
know about. The same is true of any other cluster that was restored from the same backup. The only thing that all these
clusters share is the time, so the new cluster continues at the current time in microseconds. No cluster runs a million
commands a second, so its revision never overtakes the clock, and every later replacement continues above it.

Adding a constant would not work: restoring one backup twice would give the same revisions twice. Adding a margin to the
time would not work either, because the revision would then be ahead of the clock.

Until the year 2255 the result stays below 2^53, so JSON and JavaScript represent it exactly.
"""

from __future__ import annotations

from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.records import dataclass

BLIND_STEP: Final = 1 << 40  # used when the clock is of no help; no cluster runs this many commands after a backup
MAX_SKEW_NS: Final = 5 * SECOND_NS  # a clock that is further behind the state's last write is wrong


@dataclass(frozen=True, slots=True)
class Floor:
    """The revision at which a restored cluster continues.

    ``is_certain`` is False if a clock was found to be wrong. The old cluster may then have issued higher revisions.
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
