"""Describes the bundled plugins without importing them, so that a node can announce and activate them (SAFETY 104).

``make fix`` generates the descriptions, which are in ``_catalog.py``.
"""

from __future__ import annotations

from tauraft.fsm import FSM, Context, session_ended
from tauraft.records import dataclass


@dataclass(frozen=True, slots=True)
class CatalogEntry:
    """What a member must know about a bundled plugin that it has not imported. The plugin has only one version."""

    name: str
    version: int
    module: str
    class_name: str
    digest: bytes
    teardown: int
    handles_ends: bool  # whether it has a ``@session_ended`` handler
    optional_fields: dict[str, tuple[str, ...]]  # by message tag; every message is listed
    field_levels: dict[tuple[str, str], int]  # by (message tag, field name)
    message_levels: dict[str, int]
    schema: bytes

    def placeholder(self) -> Dormant:
        return (_DormantHolder if self.handles_ends else Dormant)(self)


class Dormant(FSM, name="tauraft.dormant"):
    """Stands in for an active plugin that has no rows, until ``Runner.wake`` replaces it with the real one."""

    def __init__(self, entry: CatalogEntry) -> None:
        super().__init__()
        self.fsm_name, self.version, self.teardown = entry.name, entry.version, entry.teardown  # type: ignore[misc]
        self.tags = frozenset(entry.optional_fields)  # type: ignore[misc]


class _DormantHolder(Dormant):
    """Has a handler like the real plugin, because a suspended plugin's missed calls are part of the state."""

    @session_ended
    def release_nothing(self, session: int, context: Context) -> None:
        pass
