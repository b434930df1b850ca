"""Checks and encodes the arguments of the call ``sql``, and decodes its answer. The caller sends the call."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any

from tauraft import errors
from tauraft.facade.caller_core import CallerCore, check_consistency
from tauraft.fsm.checks import check_revision
from tauraft.handle import as_bytes
from tauraft.protocol.sql_values import argument_to_wire, from_wire, to_wire, unpack_rows
from tauraft.types import Consistency, Rows


def sql_arguments(
    caller: CallerCore,
    query: str,
    parameters: Sequence[Any],
    as_of: datetime | int | None,
    since: datetime | int | None,
    consistency: Consistency,
    timeout_s: float | None,
) -> dict[str, Any]:
    if not isinstance(query, str):
        raise TypeError(f"query must be str, not {type(query).__name__}")
    as_bytes(query, "query")  # refuses text that cannot be encoded as UTF-8
    if isinstance(parameters, (str, bytes)) or not isinstance(parameters, Sequence):
        raise TypeError(f"parameters must be a list or tuple, not {type(parameters).__name__}")
    for place, value in enumerate(parameters, 1):
        if isinstance(value, datetime) and value.tzinfo is None:
            raise errors.InvalidArgument(
                f"parameter {place} ({value.isoformat()}) has no time zone; add one, for example tzinfo=UTC; "
                "nothing was sent",
                option="parameters",
            )
    check_consistency(consistency, "consistency")
    return {
        "query": query,
        "parameters": argument_to_wire(tuple(parameters), "parameters"),
        "as_of": to_wire(_check_time_or_revision(as_of, "as_of")),
        "since": to_wire(_check_time_or_revision(since, "since")),
        "naive_times": True,  # tells the member that this client can decode a datetime without a time zone
        "timeout": caller.timeout if timeout_s is None else timeout_s,
        "stale": caller.only_reads or consistency == "stale",
    }


def sql_rows(answer: Mapping[str, Any]) -> Rows:
    if "since" not in answer:  # That member would ignore ``since``, and mislabel times.
        raise errors.Refused("older-members", "the connected member runs tauraft 0.11.0 or earlier; upgrade it")
    rows = tuple(row for chunk in answer["chunks"] for row in unpack_rows(chunk))
    start = answer["since"], from_wire(answer["since_time"])
    return Rows(tuple(answer["columns"]), rows, answer["applied_index"], tuple(answer["types"]), *start)


def check_aware(time: datetime, option: str) -> datetime:
    if time.tzinfo is None:
        raise errors.InvalidArgument(
            "the datetime has no timezone; pass an aware one, for example with tzinfo=UTC", option=option
        )
    return time


def _check_time_or_revision(moment: datetime | int | None, option: str) -> datetime | int | None:
    if isinstance(moment, datetime):
        return check_aware(moment, option)
    if not isinstance(moment, int | None):
        raise TypeError(f"{option} must be a datetime or a revision, not {type(moment).__name__}")
    return None if moment is None else check_revision(moment, option)
