"""Defines the request that checks whether a replica can reach its leader and is up to date.

The request asks to resume a session that cannot exist, and names a log index far in the future. Before a replica can
answer, it must confirm with a majority that it is up to date. The expected answer, that the session does not exist,
therefore proves that the replica is healthy.

The request uses only existing messages, so it works with every tauraft version. It writes no log entry, and needs no
plugin or permission.
"""

from __future__ import annotations

from typing import Final

from tauraft.protocol import Attach, Gone

_UNREACHABLE: Final = (1 << 63) - 1

PROBE: Final = Attach(session=_UNREACHABLE, secret=b"", seen_index=_UNREACHABLE)
PROBE_ANSWER: Final = Gone(PROBE.session)
