"""States the rules by which Kubernetes rolls out a Deployment and restarts containers, as pure functions.

They are described on the pages "Deployments" and "Pod Lifecycle" of its documentation. Scaling during a rollout is left out.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

FIRST_BACK_OFF_S: Final = 10.0
LONGEST_BACK_OFF_S: Final = 300.0
RESET_BACK_OFF_AFTER_S: Final = 600.0


class Probed(Protocol):
    is_ready: bool


def next_move[P: Probed](
    new: Sequence[P], old: Sequence[P], *, replicas: int, max_surge: int, max_unavailable: int
) -> tuple[int, list[P]]:
    """Return how many pods to start, and which to delete.

    ``new`` are the pods of the current template, and ``old`` are the others. Pods that are stopping count as neither.
    Pods that are not ready are deleted first, and otherwise the earlier ones in the sequence.
    """
    if len(new) > replicas:
        return 0, _unready_first(new)[: len(new) - replicas]
    if (missing := min(replicas, replicas + max_surge - len(old)) - len(new)) > 0:
        return missing, []
    # Even a broken old pod stays until a new one is ready to take its place.
    spare = len(old) + sum(pod.is_ready for pod in new) - (replicas - max_unavailable)
    return 0, _unready_first(old)[: max(0, spare)]


def back_off_s(previous_s: float | None, ran_s: float) -> float:
    """Return the delay before a container's restart. ``previous_s`` is the last delay, or None at the first exit."""
    if previous_s is None or ran_s >= RESET_BACK_OFF_AFTER_S:
        return 0.0
    return min(max(FIRST_BACK_OFF_S, 2 * previous_s), LONGEST_BACK_OFF_S)


def _unready_first[P: Probed](pods: Sequence[P]) -> list[P]:
    return sorted(pods, key=lambda pod: pod.is_ready)
