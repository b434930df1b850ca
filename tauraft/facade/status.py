"""Converts a node's answers to status requests into the public ``Status``, ``Member`` and ``Quota`` types."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final

from tauraft.types import Member, Quota, Status, StopVerdict, TableUsage

_LATER_FIELDS: Final = ("label", "health", "health_reason", "is_ready", "lag_bytes", "lag_s")


def member_of(told: Mapping[str, Any]) -> Member:
    return Member(
        peer_id=told["peer_id"],
        addresses=tuple(told["addresses"]),
        role=told["role"],
        host=told["host"],
        is_leader=told["is_leader"],
        # A node with an earlier tauraft version does not send all of these fields.
        **{name: told[name] for name in _LATER_FIELDS if name in told},
    )


def stop_verdict_of(told: Mapping[str, Any]) -> StopVerdict:
    known = {field.name: told[field.name] for field in fields(StopVerdict)}
    return StopVerdict(**known | {"away": tuple(told["away"]), "namespaces": tuple(told["namespaces"])})


def status_of(told: Mapping[str, Any]) -> Status:
    members = tuple(member_of(member) for member in told["members"])
    known = {field.name: told[field.name] for field in fields(Status) if field.name in told}
    known |= {
        "members": members,
        "leader": next((member for member in members if member.is_leader), None),
        "warnings": tuple(told.get("warnings", ())),
        "old_versions_needed_by": {name: tuple(ids) for name, ids in told.get("old_versions_needed_by", {}).items()},
        "holder_pid": told.get("holder_pid", 0),
    }
    return Status(**known)


def quota_of(told: Mapping[str, Any]) -> Quota:
    tables = tuple(TableUsage(one["fsm"], one["table"], one["rows"], one["size_bytes"]) for one in told["tables"])
    return Quota(**{field.name: told[field.name] for field in fields(Quota)} | {"tables": tables})
