"""Remembers other clusters that have data under the same namespace (a split brain), to show them in the status.

A rival cluster is forgotten if it is not seen for ``KEPT_NS``. ``node.joining.cluster_detector`` finds rivals, and
``Administration`` (`tauraft heal`) resolves the split.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.records import dataclass
from tauraft.util.addresses import Contacts

MOST: Final = 8
KEPT_NS: Final = 600 * SECOND_NS
RIVAL_SILENCE_NS: Final = 30 * SECOND_NS  # a rival that has not answered for this long counts as stopped


@dataclass(frozen=True, slots=True)
class Rival:
    """Another cluster with the same namespace, and the contact details of its most recently seen members."""

    cluster_id: bytes
    contacts: Contacts
    seen_ns: int


class Rivals:
    def __init__(self, own_id: bytes, clock_ns: Callable[[], int]) -> None:
        self._own_id, self._clock_ns = own_id, clock_ns
        self._met: dict[bytes, Rival] = {}
        self._told: set[bytes] = set()

    def note(self, cluster_id: bytes, contacts: Contacts) -> str:
        """Record that a rival cluster was just seen. Return a warning to log the first time, and "" afterwards."""
        if cluster_id not in self._met and len(self._met) >= MOST:
            return ""
        self._met[cluster_id] = Rival(cluster_id, contacts, self._clock_ns())
        if cluster_id in self._told or len(self._told) >= MOST:
            return ""
        self._told.add(cluster_id)
        return self._text(cluster_id)

    def is_at(self, cluster_id: bytes, contacts: Contacts) -> None:
        """Update the contact details of a rival cluster, if that cluster is already known."""
        if cluster_id in self._met:
            self._met[cluster_id] = Rival(cluster_id, contacts, self._clock_ns())

    def forget(self, cluster_id: bytes) -> None:
        self._met.pop(cluster_id, None)

    def members_are(self, peer_ids: Collection[str]) -> None:
        """Forget the rival clusters whose members have all joined this cluster.

        ``peer_ids`` are this cluster's members.
        """
        for rival in list(self._met.values()):
            if all(peer_id in peer_ids for peer_id, _ in rival.contacts):
                del self._met[rival.cluster_id]

    def known(self, *, within_ns: int = KEPT_NS) -> list[Rival]:
        """Return the rivals that were last seen at most ``within_ns`` ago."""
        now_ns = self._clock_ns()
        self._met = {cluster_id: met for cluster_id, met in self._met.items() if now_ns - met.seen_ns <= KEPT_NS}
        return [met for _, met in sorted(self._met.items()) if now_ns - met.seen_ns <= within_ns]

    def texts(self) -> list[str]:
        return [self._text(rival.cluster_id) for rival in self.known()]

    def _text(self, other: bytes) -> str:
        return (
            f"SplitBrain: two clusters of this name have data, this one ({self._own_id.hex()}) and {other.hex()}. "
            "They grant the same locks, unless one of them reports that it serves no clients.\n"
            "  - Run `tauraft heal --keep ID` to keep one of them and archive the other, whose writes are not merged. "
            "`heal` needs a leader in both clusters.\n"
            "  - If the cluster to discard has lost its majority for good, as after `tauraft recover`, stop its nodes and "
            "run `tauraft set-aside` on each instead. Fencing tokens may then repeat, unless the cluster that you keep "
            "was recovered after the other stopped"
        )
