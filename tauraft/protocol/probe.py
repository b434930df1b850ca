"""The request with which a peer checks that a replica is in touch with a leader and has applied every committed entry.

The probe attaches a session that cannot exist, at a log index that no replica has reached. A replica therefore first
confirms with a majority that it is up to date, and only then answers that the session is gone. Every release does so.
The probe makes no log entry and needs no plugin and no permission. A replica that cannot confirm does not answer.
"""

from __future__ import annotations

from typing import Final

from tauraft.protocol import Attach, Gone

_UNREACHABLE: Final = (1 << 63) - 1

PROBE: Final = Attach(session=_UNREACHABLE, secret=b"", seen_index=_UNREACHABLE)
PROBE_ANSWER: Final = Gone(PROBE.session)
