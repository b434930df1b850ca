"""The command service's work for one client does not grow with the requests of other clients."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import sha256

import pytest
import trio

from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol import Ask, Attach, Open, Submit, ToClient, ToReplica
from tauraft.server.service.command_service import CommandService
from tauraft.server.state_machine.sessions.store import SessionEvent
from tests.counting import lines_of
from tests.server.service.memory_replica import Books, Count, MemoryReplica, S, Take, clock


class Client:
    """A client with a blocked command, an unapplied command, a query and a request for a second session."""

    def __init__(self, service: CommandService, replica: MemoryReplica, session: int) -> None:
        replica.sessions[session] = Books(sha256(b"secret").digest(), 10 * S, "A", clock(), "")
        replica.sessions[session].tickets[1] = "lock"
        self.link = service.connect_local(self)
        messages: list[ToReplica] = [
            Attach(session, b"secret", 0),
            *[Submit(session, sequence, 1, 0, encode_message(Take("lock"))) for sequence in (1, 2)],
            Ask(1, "linearizable", encode_message(Count("n")), 0),
            Open(b"%d" % session, b"hash", 10 * S),
        ]
        for message in messages:
            self.link.send(message)

    def received(self, message: ToClient) -> None: ...

    def link_closed(self, why: str) -> None: ...


# For each action: the function that performs it, and how many clients lose their commands by it.
ACTIONS: dict[str, tuple[Callable[[CommandService, Client], object], int]] = {
    "a connection closes": (lambda service, client: client.link.close(), 1),
    "a session ends": (lambda service, client: service.applied(1, [], [SessionEvent("ended", 1)]), 1),
    "a turn passes without a leader": (lambda service, client: service._turn(), 0),
}


@pytest.mark.parametrize("action", ACTIONS)
def test_an_actions_cost_does_not_grow_with_the_number_of_waiting_clients(action: str) -> None:
    act, dropped = ACTIONS[action]

    async def lines(count: int) -> int:
        replica = MemoryReplica()
        replica.leader = None
        service = CommandService(replica, clock, call=replica.call)
        clients = [Client(service, replica, session) for session in range(1, count + 1)]
        service._turn()
        assert len(service._commands.tickets) == len(service._commands.pending) == len(service._changes.opens) == count
        counted = lines_of(partial(act, service, clients[0]))
        assert len(service._commands.tickets) == len(service._commands.pending) == count - dropped
        return counted

    assert trio.run(lines, 100) == trio.run(lines, 10)
