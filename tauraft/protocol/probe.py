"""Defines the request that checks whether a replica can reach its leader and is up to date.

The request tries to resume a session that cannot exist, and claims to have seen a log index far in the future. The
replica concludes that it may be behind, and takes these steps:

- It asks the leader for the commit index, as for a linearizable read.
- It waits until it has applied the log up to that commit index.
- It answers that the session does not exist.

The answer "no such session" therefore proves that the replica is healthy.

The request uses only existing messages, so it works with every tauraft version. It writes no log entry, and needs no
plugin or permission.
"""

from __future__ import annotations

from typing import Final

from tauraft.protocol import Attach, Gone

_UNREACHABLE: Final = (1 << 63) - 1

PROBE: Final = Attach(session=_UNREACHABLE, secret=b"", seen_index=_UNREACHABLE)
PROBE_ANSWER: Final = Gone(PROBE.session)
