"""Builds sync and async facades on real state machines without Raft, and ends their sessions."""

from __future__ import annotations

from typing import Any

from tauraft.facade._blocking.caller import Caller
from tauraft.facade._blocking.primitives import Primitives
from tauraft.facade.caller import AsyncCaller
from tauraft.facade.primitives import AsyncPrimitives
from tauraft.protocol.system import Close
from tests.server.service.machine_replica import MachineHost

NAMESPACE = "/raft/test"


def blocking(host: MachineHost, session_ttl: float = 10) -> Primitives:
    return Primitives(NAMESPACE, Caller(host.open, timeout=5, session_ttl=session_ttl, label="test"))


def awaited(host: MachineHost, session_ttl: float = 10) -> AsyncPrimitives:
    return AsyncPrimitives(NAMESPACE, AsyncCaller(host.open, timeout=5, session_ttl=session_ttl, label="test"))


def end_session(host: MachineHost, of: Any) -> None:
    """Make the cluster end the session of the facade ``of``, as it does when the session expires."""
    session = of.session.id

    def end(_: None) -> None:
        assert host.replica is not None
        host.replica.propose([host.replica._system(Close(session))])

    of._caller.engine.post(end, None)
