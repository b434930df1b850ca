"""Provides a fake store and a fake replica for the formation driver."""

from __future__ import annotations

from typing import Any

from tauraft.formation import messages
from tauraft.formation.genesis import AcceptorRecord, Genesis


class Store:
    def __init__(self) -> None:
        self.genesis: Genesis | None = None
        self.acceptor = AcceptorRecord()

    def load_genesis(self) -> Genesis | None:
        return self.genesis

    def save_genesis(self, genesis: Genesis) -> None:
        self.genesis = genesis

    def load_acceptor(self) -> AcceptorRecord:
        return self.acceptor

    def save_acceptor(self, record: AcceptorRecord) -> None:
        self.acceptor = record


class Replica:
    """A fake replica that accepts every join request, as a leader does."""

    def __init__(self, genesis: Genesis, release: Any = messages) -> None:
        self.genesis, self._messages = genesis, release

    def leader(self) -> messages.KnownPeer | None:
        return None

    async def is_pristine(self) -> bool | None:
        return None

    async def join(self, request: messages.JoinRequest) -> messages.JoinAccepted:
        accepted: messages.JoinAccepted = self._messages.JoinAccepted(self.genesis, ())
        return accepted
