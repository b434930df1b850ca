"""Turns the members' facts about the memory quota into findings of `tauraft doctor`.

If the size of the state is only approaching the quota, this module reports nothing. The members then issue a status
warning, which ``findings`` reports.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from tauraft.limits import QUOTA_URGENT_PERCENT
from tauraft.types import Finding
from tauraft.util.user_input import format_size


def quota_findings(told: Sequence[Mapping[str, Any]]) -> dict[str, Finding]:
    """Return the findings about the size of the state, keyed by topic.

    "quota" means that the quota is almost used up. "memory" means that the quota is missing or too high, so that the
    state could outgrow a member's memory.
    """
    found: dict[str, Finding] = {}
    answers = [one for one in told if "quota" in one]
    if not answers:
        return found
    # Prefer the leader's answer, because it has the newest state.
    newest = max(answers, key=lambda one: one.get("leader") == one["peer_id"])["quota"]
    capacity_bytes = min(filter(None, [one["quota"]["capacity_bytes"] for one in answers]), default=None)
    used_bytes, quota_bytes = newest["used_bytes"], newest["quota_bytes"]
    if quota_bytes is not None and 100 * used_bytes >= QUOTA_URGENT_PERCENT * quota_bytes:
        found["quota"] = Finding(
            True,
            f"the state has almost used up its memory quota of {format_size(quota_bytes)}, so writes that add data fail",
            "`tauraft quota` shows which tables use the space: delete data, or give the members more memory and raise "
            "the quota with `tauraft set-quota`",
        )
    if capacity_bytes is None or (quota_bytes is not None and quota_bytes <= capacity_bytes):
        return found
    is_urgent = used_bytes >= capacity_bytes
    if quota_bytes is None and newest["was_chosen"] and not is_urgent:
        return found  # an operator has turned the quota off
    limit = "there is no quota" if quota_bytes is None else f"the quota is {format_size(quota_bytes)}"
    found["memory"] = Finding(
        is_urgent,
        f"the smallest member's memory can safely hold a state of {format_size(capacity_bytes)}, but {limit}, and the "
        f"state has {format_size(used_bytes)}",
        "give that member more memory or delete data; a quota below the size of the state would stop all growth at once"
        if is_urgent
        else "run `tauraft set-quota auto` to keep writes from exhausting the memory",
    )
    return found
