"""Checks that a replica that has stopped applying does not lead or campaign (SAFETY 27).

Clients can hardly show this fault, because the other members still apply what such a leader commits.
"""

from __future__ import annotations

from tauraft.core.roles.follower import Follower
from tauraft.server.replica import Replica


def check_stopped(replica: Replica) -> None:
    if replica.availability.missing_plugin is not None and not isinstance(state := replica.raft._state, Follower):
        raise AssertionError(
            f"a stopped replica must only follow, but {replica.roster.peer_id} is a {type(state).__name__}"
        )
