"""Defines the request that checks whether a replica can reach its leader and is up to date.

The request asks to resume a session that cannot exist, and names a log index far in the future. To answer it, a replica
must first confirm with a majority that it is up to date, so even the reply that the session does not exist means
success.

Because this uses existing messages, it works with every release. It writes no log entry, and needs no plugin or
permission.
"""

from __future__ import annotations

from typing import Final

from tauraft.protocol import Attach, Gone

_UNREACHABLE: Final = (1 << 63) - 1

PROBE: Final = Attach(session=_UNREACHABLE, secret=b"", seen_index=_UNREACHABLE)
PROBE_ANSWER: Final = Gone(PROBE.session)
