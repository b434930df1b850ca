"""A dictionary of bounded size, for what a node notes about peers and addresses.

Members and their addresses come and go for as long as a node runs, so a plain dictionary would grow without limit. Use
this one where losing the note about a peer is no worse than never having met that peer.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TypeVar

from tauraft.limits import MAX_KNOWN_PEERS

K = TypeVar("K")
V = TypeVar("V")


class RecentMap(OrderedDict[K, V]):
    """Keeps the ``MAX_KNOWN_PEERS`` keys that were written most recently."""

    def __setitem__(self, key: K, value: V) -> None:
        super().__setitem__(key, value)
        self.move_to_end(key)
        if len(self) > MAX_KNOWN_PEERS:
            self.popitem(last=False)
