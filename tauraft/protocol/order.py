"""Defines how a command names its *predecessor*, an earlier command of its session that must run first (SAFETY 82).

The list ``Submit.kept`` then ends with ``FOLLOWS`` and the predecessor's sequence number.
"""

from __future__ import annotations

from typing import Final

FOLLOWS: Final = 0  # no command has this sequence number
# The data of the ERROR answer to a command whose predecessor has not run, and to a background command whose session is
# full. The cluster does not store this answer, and the client resends the command with the same sequence number.
TOO_EARLY: Final = b"too early"
# The ``Submit.wait_ns`` of a background command, which is over a century. While a hold-off defers such a command, its
# replica does not report it as waiting, because the client would take that to mean that it has run.
BACKGROUND_NS: Final = 1 << 62
# The ``Submit.wait_ns`` of an automatic renewal, which the leader proposes ahead of other commands. To a state machine,
# it is only a long timeout.
RENEWAL_NS: Final = BACKGROUND_NS + 1
