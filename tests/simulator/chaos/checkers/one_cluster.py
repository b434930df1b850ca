"""Checks that nodes that form a cluster together end up in the same cluster.

With ``expect=N``, a second cluster must be impossible (SAFETY 10). Call ``took_up`` whenever a node adopts a genesis.
"""

from __future__ import annotations

from tauraft.formation import Genesis


class TwoClusters(AssertionError):
    """The nodes of one namespace founded two clusters."""


class OneCluster:
    def __init__(self) -> None:
        self._first: tuple[str, Genesis] | None = None

    def took_up(self, node: str, genesis: Genesis) -> None:
        if self._first is None:
            self._first = (node, genesis)
        other, known = self._first
        if known != genesis:
            raise TwoClusters(
                f"{node} is in cluster {genesis.cluster_id.hex()[:8]} of {genesis.created_by}, {other} in "
                f"{known.cluster_id.hex()[:8]} of {known.created_by}"
            )
