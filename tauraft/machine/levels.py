"""The cluster's level: the number of what log entries, timers and the system's rows mean.

Members of several releases run the same entries and must get the same state from them. So a release that changes what an entry does keeps
the old behaviour, and asks for the level: ``if machine.level >= 3``, in a plugin's handler ``context.level``. Each release runs the levels
from ``OLDEST`` to ``NEWEST``. A member announces its own; when all members can run a higher one, the leader raises the cluster to it by an
entry of the log (``Upkeep``, ``Machine``). From that entry on, a release that lacks the level does not apply the log, and says what to install.

In the replicated state the level is the active version of ``tauraft.system``, beside those of the plugins. The first release knows no levels
and runs 1: it announces none, and refuses a higher one as it refuses a plugin that it lacks.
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
KEEPS_SCHEMAS: Final = 3  # the cluster stores the schema of each active plugin version
FENCES_ANY_PLUGIN: Final = 3  # ``Context.is_held`` also asks third-party plugins, and no suspended ones
DETAILED_ERRORS: Final = 3  # a stored refusal carries its class and all of its attributes
KEEPS_OTHERS_HISTORY: Final = 3  # history files mark the upgrade of a plugin with a line instead of a gap
NEWEST: Final = 3

DIGEST: Final = b""  # of a level, where a plugin's version has the digest of its form


def announced(newest: int) -> tuple[tuple[str, int, bytes], ...]:
    """The levels up to ``newest``, as a replica announces them among its plugins."""
    return tuple((SYSTEM, level, DIGEST) for level in range(OLDEST, newest + 1))


def newest_of(supported: tuple[tuple[str, int, bytes], ...]) -> int:
    """The highest level that a member can run, by what it has announced."""
    return max((version for name, version, _ in supported if name == SYSTEM), default=OLDEST)


def must_run(level: int, newest: int) -> None:
    """Raises ``PluginMissing`` if a release whose newest level is ``newest`` cannot run ``level``."""
    if level > newest:
        raise PluginMissing(
            f"this cluster is at level {level}, and this release of tauraft runs levels up to {newest}: its members were updated since; "
            "nothing is lost: install the release that they run, and start again",
            package="tauraft",
        )
