"""The check that `tauraft doctor` runs for locks: it reports broken locks that their holders have not released."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from tauraft.errors import TauraftError
from tauraft.types import Finding, Owner

if TYPE_CHECKING:
    from tauraft import Client

RECENT_BREAKS: Final = 100  # Checking only these keeps the cost independent of the number of locks that are held.


def check(client: Client) -> Iterator[Finding]:
    try:
        breaks = client.browse("tauraft_locks_broken", limit=RECENT_BREAKS, reverse=True)
        names = sorted({row["value"] for row in breaks})
        holds = [hold for name in names for hold in client.browse("tauraft_locks_holds", under=[name])]
    except TauraftError:
        return  # Either the cluster does not run locks, or no member answers, which is a finding already.
    for hold in holds:
        if hold["is_broken"]:
            yield Finding(
                False,
                f"the lock {hold['key']!r} was broken, but {Owner(**hold['request']['owner'])} has not released it",
                "nobody else can acquire it until that process releases it or loses its session; stop the process, "
                "but if it runs a member, check `tauraft can-stop` first",
            )
