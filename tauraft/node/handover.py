"""Decides when a process that has run out of file descriptors leaves the node to a standby (docs/internals/loop.md).

A holder without descriptors accepts no connection, so no new process of its host can start. It gives up the node only if
a process was turned away, the shortage has lasted since then, and a standby is able to take over. A standby shows that by
holding the *offer*, a shared lock that the holder can test without a descriptor. ``NodeHost`` performs the handover.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

import trio

from tauraft.storage.presence import Presence
from tauraft.transport.local_socket import lacks_descriptors

LASTING_S: Final = 30.0  # a handover can cost this process its holds, so a traffic spike must not cause one
POLL_S: Final = 1.0
_OFFER: Final = "~offer"  # a namespace cannot contain "~", so this name cannot clash with the share of one


class Handover:
    def __init__(self, presence: Presence) -> None:
        self._presence = presence
        self._turned_away = trio.Event()
        self._is_short = False
        self._looked_at_s = -math.inf

    # Used by the holder.

    def note_turned_away(self) -> None:
        """Record that a process of this host could not connect, because this one lacks descriptors."""
        self._turned_away.set()

    async def until_due(self, is_possible: Callable[[], bool]) -> None:
        """Wait until this process should hand the node over, and ``is_possible`` agrees."""
        self._presence.stop_sharing(_OFFER)
        while True:
            self._turned_away = trio.Event()
            await self._turned_away.wait()
            due_s = trio.current_time() + LASTING_S
            while lacks_descriptors():
                if trio.current_time() >= due_s and self._presence.is_shared(_OFFER) and is_possible():
                    self._is_short = True
                    return
                await trio.sleep(POLL_S)

    # Used by a standby.

    def renew_offer(self, *, has_plugins: bool) -> None:
        """Make or withdraw this standby's offer. Call this with each attempt to take over."""
        if trio.current_time() - self._looked_at_s >= POLL_S:
            self._looked_at_s, self._is_short = trio.current_time(), lacks_descriptors()
            if has_plugins and not self._is_short:
                self._presence.share(_OFFER)
            else:
                self._presence.stop_sharing(_OFFER)

    def leaves_node_to_another(self) -> bool:
        """Return whether this standby lacks descriptors, while another one is able to take over."""
        return self._is_short and self._presence.is_shared(_OFFER)
