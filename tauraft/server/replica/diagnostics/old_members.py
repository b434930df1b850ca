"""Explains why members that run too old a tauraft keep programs from starting (SAFETY 27)."""

from __future__ import annotations

from tauraft.limits import LOWEST_LEVEL
from tauraft.protocol.calls import UPGRADE_STEP
from tauraft.server.replica.maintenance.offers import Offers
from tauraft.server.replica.roster import Roster
from tauraft.server.state_machine import Registry, ReplicaRow, decode_fields, levels


def start_obstacle(roster: Roster, offers: Offers, offered_level: int) -> str:
    """Return why no program may start on this member yet, or "" if programs may start."""
    machine = roster.machine
    # At the previous release's level, an older member has stopped applying, and cannot lead.
    if machine.state.level >= levels.PREVIOUS or offered_level < LOWEST_LEVEL:
        return ""
    is_too_low = machine.state.level < LOWEST_LEVEL
    old = [
        roster.name_of(member)
        for member in sorted(roster.raft.membership.all_members() - {roster.me})
        if (row := offers.row_of(member)) is not None and _is_too_old(row, machine.registry)
        if is_too_low or roster.is_connected(member.peer_id)
    ]
    if old:
        return (
            f"the cluster is at level {machine.state.level}, and these members run a tauraft that is too old, or have a "
            f"max_level below {LOWEST_LEVEL}: {', '.join(old)}. {UPGRADE_STEP}"
        )
    return (
        f"the cluster is at level {machine.state.level}, and its leader has not raised that yet" if is_too_low else ""
    )


def _is_too_old(row: ReplicaRow, registry: Registry) -> bool:
    """Return whether a member cannot run beside this one.

    A member of the previous release announces a lower level if it has ``max_level``, but it still announces every field
    that its plugins know.
    """
    newest = levels.newest_of(row.supported)
    if not LOWEST_LEVEL <= newest < levels.PREVIOUS:
        return newest < LOWEST_LEVEL
    plugins, known, needed = (
        {name for name, _, _ in row.supported},
        decode_fields(row.fields or b""),
        registry.field_levels(),
    )
    return any(
        digest not in known
        for digest, field in registry.fields().items()
        if field[0] in plugins and needed.get(field) == levels.PREVIOUS
    )
