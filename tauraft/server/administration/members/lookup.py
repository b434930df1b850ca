"""Finds the member that a request names."""

from __future__ import annotations

from tauraft.core import Member
from tauraft.server.replica import Roster
from tauraft.util.names import peer_id_named


def member_named(roster: Roster, name: str) -> Member | None:
    """Return the member with this peer id, short id, label or host, or None. Raises ``Refused`` if several match."""
    members = {member.peer_id: member for member in sorted(roster.raft.membership.all_members(), reverse=True)}
    rows = roster.machine.system.replicas
    aliases = {peer_id: () if (row := rows.get(peer_id)) is None else (row.label, row.host) for peer_id in members}
    peer_id = peer_id_named(name, aliases)
    return None if peer_id is None else members[peer_id]
