"""Keeps a client's handshakes running after their callers have stopped waiting (docs/internals/fairness.md).

A caller must turn to another member after two seconds, because the first may be frozen. If that member is only busy,
abandoning the handshake would waste its work, and the next attempt would add to its load. A dial therefore runs in a
task of its own, and later callers share it. ``PeerHost.dial`` limits how long it takes.
"""

from __future__ import annotations

from collections.abc import Callable

import trio

from tauraft.errors import WrongKey
from tauraft.transport.libp2p.address_book import AddressBook
from tauraft.transport.libp2p.handshake_queue import Priority
from tauraft.transport.libp2p.host import PeerHost
from tauraft.transport.transport import PeerUnreachable


class ClientDials:
    """The dials that ``host`` has in progress. ``book`` learns who has answered at an address without a peer id."""

    def __init__(self, host: PeerHost, book: AddressBook, start_task: Callable[..., object]) -> None:
        self._host, self._book, self._start_task = host, book, start_task
        self._dials: dict[tuple[str | None, str, str], _Dial] = {}

    async def dial(self, peer_id: str | None, place: str, route: str) -> str:
        """Do the same as ``PeerHost.dial``, except that a cancellation does not end a handshake that is still useful."""
        # Another peer may have taken over the address, so a dial that expects a certain peer cannot serve all callers.
        dial = self._dials.get((peer_id, place, route)) or self._dials.get((None, place, route))
        priority = self._host.priority
        if dial is not None and dial.priority < priority:
            dial.scope.cancel()  # The session is in trouble now, and must not wait behind spare links.
        if dial is None or dial.scope.cancel_called:
            dial = self._dials[peer_id, place, route] = _Dial(peer_id, place, route, priority)
            self._start_task(self._run, dial)
        dial.callers += 1
        try:
            await dial.ended.wait()
        finally:
            dial.callers -= 1
            self._cancel_useless()
        if isinstance(dial.outcome, Exception):
            raise dial.outcome
        if peer_id not in (None, dial.outcome):
            raise PeerUnreachable(f"expected the peer {peer_id} at {place}, but found another peer")
        return dial.outcome

    def handshake_with(self, peer_id: str) -> trio.Event | None:
        """Return the event that ends a running handshake with ``peer_id``, or None if there is no such handshake."""
        return next((one.ended for one in self._dials.values() if one.peer_id == peer_id and one.is_answered), None)

    async def _run(self, dial: _Dial) -> None:
        def on_answer() -> None:
            dial.is_answered = True

        try:
            with dial.scope:
                dial.outcome = await self._host.dial(dial.peer_id, dial.place, dial.route, on_answer)
                if dial.peer_id is None:
                    self._book.met(dial.place, dial.outcome)
        except (PeerUnreachable, WrongKey) as error:
            dial.outcome = error
        finally:
            self._dials = {key: one for key, one in self._dials.items() if one is not dial}
            dial.ended.set()
            self._cancel_useless()

    def _cancel_useless(self) -> None:
        for dial in self._dials.values():
            if not dial.callers and (not dial.is_answered or self._is_redundant(dial)):
                dial.scope.cancel()

    def _is_redundant(self, dial: _Dial) -> bool:
        if dial.peer_id is None:
            return bool(self._host.connected_peers())
        return self._host.is_connected(dial.peer_id, dial.route)


class _Dial:
    def __init__(self, peer_id: str | None, place: str, route: str, priority: Priority) -> None:
        self.peer_id, self.place, self.route, self.priority = peer_id, place, route, priority
        self.callers = 0
        self.is_answered = False  # the listener has proven that it has the key
        self.outcome: str | Exception = PeerUnreachable(f"the dial to {place} was abandoned")
        self.scope = trio.CancelScope()
        self.ended = trio.Event()
