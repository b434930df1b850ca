"""Provides the client side of a connection, which records what it receives."""

from __future__ import annotations

from tauraft.protocol import (
    LeaderIs,
    ToClient,
    system as system,
)


class Heard:
    """A connection's client side that records the messages it receives."""

    def __init__(self) -> None:
        self.messages: list[ToClient] = []
        self.closed = ""

    def received(self, message: ToClient) -> None:
        if not isinstance(message, LeaderIs):
            self.messages.append(message)

    def link_closed(self, reason: str) -> None:
        self.closed = reason
