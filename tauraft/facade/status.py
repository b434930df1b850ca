"""Converts a node's answers to status requests into the public ``Status``, ``Member`` and ``Quota`` types."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields
from typing import Any

from tauraft.types import Member, Quota, Status, StopVerdict, TableUsage


def member_of(told: Mapping[str, Any]) -> Member:
    return Member(
        peer_id=told["peer_id"],
        addresses=tuple(told["addresses"]),
        role=told["role"],
        host=told["host"],
        is_leader=told["is_leader"],
        label=told["label"],
        health=told["health"],
        health_reason=told["health_reason"],
        is_ready=told["is_ready"],
        lag_bytes=told["lag_bytes"],
        lag_s=told["lag_s"],
    )


def stop_verdict_of(told: Mapping[str, Any]) -> StopVerdict:
    known = {field.name: told[field.name] for field in fields(StopVerdict)}
    known.update(away=tuple(told["away"]), namespaces=tuple(told["namespaces"]))
    return StopVerdict(**known)


def status_of(told: Mapping[str, Any]) -> Status:
    members = tuple(member_of(member) for member in told["members"])
    known = {field.name: told[field.name] for field in fields(Status) if field.name in told}
    known |= {
        "members": members,
        "leader": next((member for member in members if member.is_leader), None),
        "warnings": tuple(told["warnings"]),
        "old_versions_needed_by": {name: tuple(ids) for name, ids in told["old_versions_needed_by"].items()},
    }
    return Status(**known)


def quota_of(told: Mapping[str, Any]) -> Quota:
    tables = tuple(TableUsage(one["fsm"], one["table"], one["rows"], one["size_bytes"]) for one in told["tables"])
    known = {field.name: told[field.name] for field in fields(Quota)}
    known["tables"] = tables
    return Quota(**known)
