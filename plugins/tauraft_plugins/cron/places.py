"""Says where a job may run, and reads from table rows which functions have a process.

``served`` is only for a moment in the past, and for callers who may not send the state machine's queries, which decide
otherwise. The state machine uses ``label_of`` and ``place_of`` too, so a change to either is a change of replicated
behaviour.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeAlias

from tauraft.types import Owner

Row: TypeAlias = Mapping[str, Any]

LONGEST: Final = 1_024  # long enough for any name or label, but not for the rules of a time zone
NO_PROCESS: Final = "no process runs it"


def label_of(run_on: str) -> str:
    """Return the label that a process needs to run a job with this ``run_on``, or "" if it needs none."""
    return "" if run_on in ("leader", "any", "all") else run_on


def place_of(run_on: str) -> str:
    """Return the second part of the keys under which the table ``members`` lists the processes for ``run_on``."""
    return f"group/{run_on}" if label_of(run_on) else ""


def served(crews_of: Iterable[Row], members: Iterable[Row]) -> set[tuple[str, str]]:
    """Return each (function, place) pair that has a process, given all the rows of these two tables."""
    places: dict[int, set[str]] = {}
    for row in members:
        places.setdefault(row["key_0"], set()).add(row["key_1"])
    return {(row["key_0"], place) for row in crews_of for place in places.get(row["key_1"], ())}


def is_served(available: set[tuple[str, str]], function: str, run_on: str) -> bool:
    """Return whether a process can run ``function`` with this ``run_on``. ``available`` is the result of ``served``."""
    return (function, place_of(run_on)) in available


def describe_declarer(who: Owner) -> str:
    """Describe the process that declared a job, or return "" if it is unknown."""
    return str(who) if who.host else ""


def declarer_of(job: Row) -> str:
    """Describe the process that declared the job's current version, or return "" if it is unknown."""
    who = job.get("who")
    return describe_declarer(Owner(**who)) if who else ""
