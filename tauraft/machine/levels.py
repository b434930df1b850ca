"""Defines the cluster level, a version number for the meaning of log entries, timers and system rows.

Members of different releases apply the same entries and must reach the same state. A release that changes what an entry
does therefore keeps the old behaviour, and chooses by level: ``if machine.level >= 3``, or ``context.level`` in a
plugin's handler. Each release supports the levels from ``OLDEST`` to ``NEWEST``, and each member announces the levels
it supports. When all members support a higher level, the leader raises the cluster to it with a log entry (``Upkeep``,
``Machine``). From that entry on, a release without that level stops applying the log and reports what to install.

The replicated state stores the level as the active version of ``tauraft.system``, next to the plugins' versions. The
first release has no notion of levels and runs level 1. It announces no level, and refuses a higher one as if it were a
missing plugin.
"""

from __future__ import annotations

from typing import Final

from tauraft.errors import PluginMissing
from tauraft.names import SYSTEM

OLDEST: Final = 1
RETIRES_PLUGINS: Final = 2  # the command ``Retire``
SPREADS_TIMERS: Final = 2  # ``Timers.schedule``
HAS_LABELS: Final = 2  # of members: ``Announce.label``
ENDS_IN_PORTIONS: Final = 2  # what a plugin's handler of ``@session_ended`` returns
HAS_ID_FLOOR: Final = 3  # ``Context.id_floor``, which restore, recover and heal raise
KEEPS_SCHEMAS: Final = 3  # the cluster stores the schema of each active plugin version
FENCES_ANY_PLUGIN: Final = 3  # ``Context.is_held`` also asks third-party plugins, and no suspended ones
DETAILED_ERRORS: Final = 3  # a stored refusal carries its class and all of its attributes
KEEPS_OTHERS_HISTORY: Final = 3  # history files mark the upgrade of a plugin with a line instead of a gap
KEEPS_TICKETS: Final = 3  # withdrawing an answer passes the original ticket, not one with the answer's revision
SHARES_HEALTH: Final = 3  # a member that announces this level sends health frames, whatever the cluster's level
HAS_QUOTA: Final = 3  # the commands ``SetQuota``, ``AdaptQuota`` and ``ReportMemory``
RESTS_SESSIONS: Final = 3  # the commands ``Rest`` and ``EndRest``
DELEGATES: Final = 3  # the commands in ``protocol.delegation``: detached sessions and request ids
FORGETS_MEMBERS: Final = 3  # the command ``ForgetMember``
NEWEST: Final = 3

DIGEST: Final = b""  # levels have no digest, unlike plugin versions


def announced(newest: int) -> tuple[tuple[str, int, bytes], ...]:
    """Return the levels up to ``newest`` as (name, version, digest) tuples, the form in which plugins are announced."""
    return tuple((SYSTEM, level, DIGEST) for level in range(OLDEST, newest + 1))


def newest_of(supported: tuple[tuple[str, int, bytes], ...]) -> int:
    """Return the highest cluster level in a member's announced list of supported versions."""
    return max((version for name, version, _ in supported if name == SYSTEM), default=OLDEST)


def must_run(level: int, newest: int) -> None:
    """Raise ``PluginMissing`` if the cluster's ``level`` is above ``newest``, the highest that this release
    supports.
    """
    if level > newest:
        raise PluginMissing(
            f"this cluster is at level {level}, but this release of tauraft only supports levels up to {newest}; "
            "no data is lost: install the release that the other members run, and start again",
            package="tauraft",
        )
