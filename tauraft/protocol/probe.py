"""Defines the request that checks whether a replica can reach its leader and is up to date.

The request asks to resume a session that cannot exist, and claims that the client has seen a log index far in the
future. A replica that has not reached a client's index must assume that it is behind, so it asks the leader for the
current commit index, which the leader confirms with a majority. The replica waits only until it has applied that real
index, and then answers that the session does not exist. This answer therefore proves that the replica is healthy.

The request uses only existing messages, so it works with every tauraft version. It writes no log entry, and needs no
plugin or permission.
"""

from __future__ import annotations

from typing import Final

from tauraft.protocol import Attach, Gone

_UNREACHABLE: Final = (1 << 63) - 1

PROBE: Final = Attach(session=_UNREACHABLE, secret=b"", seen_index=_UNREACHABLE)
PROBE_ANSWER: Final = Gone(PROBE.session)
