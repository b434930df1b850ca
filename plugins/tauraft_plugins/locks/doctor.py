"""The check that `tauraft doctor` runs for locks.

When an operator revokes a lock with ``break_``, the lock stays unavailable until its holder releases it. This check
reports the locks that are still waiting for that release.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tauraft.errors import TauraftError
from tauraft.types import Finding, Owner

if TYPE_CHECKING:
    from tauraft import Client

# Only this many recent breaks are checked, so the cost does not depend on how many locks are held.
RECENT_BREAKS: Final = 100


def check(client: Client) -> Iterator[Finding]:
    try:
        breaks = client.browse("tauraft_locks_broken", limit=RECENT_BREAKS, reverse=True)
        names = sorted({row["value"] for row in breaks})
        holds = [hold for name in names for hold in client.browse("tauraft_locks_holds", under=[name])]
    except TauraftError:
        # Either the cluster does not run the locks plugin, or no member answers, which another check reports.
        return
    for hold in holds:
        if hold["is_broken"]:
            yield Finding(
                False,
                f"the lock {hold['key']!r} was broken, but {Owner(**hold['request']['owner'])} has not released it",
                "nobody else can acquire the lock until that process releases it or loses its session. Stop the "
                "process; if it runs a cluster member, check `tauraft can-stop` first",
            )
