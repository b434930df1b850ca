"""The parts of a replica that the session, watch and relay services use (``ServedReplica``).

``replica.Replica`` implements the interface, and the tests have an in-memory implementation. An implementation calls its
listeners only after a whole entry is applied, so that they never see a partial entry (SAFETY 31).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from tauraft.protocol.calls import VersionStanding
from tauraft.server.replica.availability import Availability
from tauraft.server.replica.intake import Intake
from tauraft.server.replica.leading import Leading
from tauraft.server.replica.maintenance.releases import Releases
from tauraft.server.replica.maintenance.upgrades import Upgrades
from tauraft.server.replica.roster import LeaderInfo, Roster
from tauraft.server.state_machine import Machine, Outcome, SessionEvent


class ReplicaListener(Protocol):
    def applied(self, index: int, outcomes: Sequence[Outcome], events: Sequence[SessionEvent]) -> None: ...

    def leader_changed(self, leader: LeaderInfo | None) -> None: ...


class PluginVersions(Protocol):
    """What the services need of ``Maintenance``: whether a message must wait for code that is on its way."""

    upgrades: Upgrades
    releases: Releases

    def version_standing(self, name: str) -> VersionStanding: ...


class ServedReplica(Protocol):
    machine: Machine  # the services only read it
    roster: Roster
    availability: Availability
    intake: Intake
    leading: Leading

    @property
    def maintenance(self) -> PluginVersions: ...

    def add_listener(self, listener: ReplicaListener) -> None: ...

    def remove_listener(self, listener: ReplicaListener) -> None: ...
