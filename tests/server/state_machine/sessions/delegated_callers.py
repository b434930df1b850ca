"""Provides callers that send their requests through gateways."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import pytest

from tauraft import errors
from tauraft.fsm import Command
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.keys import Rank
from tauraft.protocol.delegation import (
    CloseFor,
    KeepAliveFor,
    OpenFor,
    RunFor,
)
from tauraft_primitives.locks.messages import Info
from tests.primitives.harness import SECOND_NS, Harness, Reply, SessionOf

SECRET = b"s" * 32


class Caller:
    """A caller that sends each request through the gateway of its choice."""

    def __init__(self, session: int = 0, secret: bytes = b"", rank: Rank = Rank.CLIENT, peer: str = "http") -> None:
        self.session, self.secret, self.rank, self.peer = session, secret, rank, peer

    @classmethod
    def open(cls, gateway: SessionOf, secret: bytes = SECRET, ttl_s: int = 1000, rank: Rank = Rank.CLIENT) -> Caller:
        opened = gateway.run(OpenFor("http", rank, sha256(secret).digest(), ttl_s * SECOND_NS, None))
        return cls(opened.value, secret, rank)

    def run(self, gateway: SessionOf, command: Command[Any], request_id: str = "", wait_s: int = 0) -> Reply[Any]:
        commands = (encode_message(command),)
        wrapped = RunFor(self.peer, self.rank, commands, self.session, self.secret, request_id, wait_s * SECOND_NS)
        reply: Reply[Any] = gateway.run(wrapped)
        reply.message = command
        return reply

    def keep_alive(self, gateway: SessionOf) -> Reply[int]:
        return gateway.run(KeepAliveFor(self.peer, self.rank, self.session, self.secret))

    def close(self, gateway: SessionOf) -> Reply[None]:
        return gateway.run(CloseFor(self.peer, self.rank, self.session, self.secret))


def code_of(reply: Reply[Any]) -> str:
    with pytest.raises(errors.TauraftError) as raised:
        _ = reply.value
    return raised.value.code


def holder(replica: Harness) -> int | None:
    owner = replica.query(Info("lock")).holder
    return None if owner is None else owner.session
