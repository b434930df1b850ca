"""Tests that the service retries, reports and forgets its unanswered commands and its requests to open a session."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
import trio
import trio.testing

from tauraft import errors
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol import Failed, Open, Opened
from tauraft.server.service import pending_commands
from tauraft.server.service.pending_commands import PendingCommands
from tauraft.server.state_machine import Item, StoredState
from tests.server.service.connected_session import attached, world
from tests.server.service.leaks import count_objects
from tests.server.service.memory_replica import Add, MemoryReplica, S
from tests.server.service.recording_client import Heard


class Connection(Heard):
    """Submits commands to a ``PendingCommands`` whose replica reports ``stored`` about each of them."""

    deliver = Heard.received

    def __init__(self, stored: StoredState) -> None:
        super().__init__()
        replica = MemoryReplica()
        replica.stored = lambda session, sequence: stored
        self.commands = PendingCommands(replica, clock=lambda: 0, sweep_soon=lambda: None)

    def submit(self, session: int, sequence: int) -> bool:
        """Return whether the command must be proposed."""
        item = Item(session, sequence, 1, 0, encode_message(Add("a")))
        return self.commands.accept(self, (session, sequence), item, is_withdrawal=False)


def test_a_resent_command_counts_against_the_quota_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_commands, "MAX_PENDING", 4)
    connection = Connection(StoredState.UNKNOWN)
    assert all(connection.submit(7, 1) for _ in range(10))


def test_late_copies_of_acknowledged_commands_do_not_use_up_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pending_commands, "MAX_PENDING", 4)
    connection = Connection(StoredState.ACKNOWLEDGED)
    assert not any(connection.submit(7, sequence) for sequence in range(1, 10))
    assert not connection.messages


def test_ended_sessions_take_no_memory() -> None:
    connection, counts = Connection(StoredState.UNKNOWN), []
    for session in (7, 8, 9):
        assert connection.submit(session, 1)
        connection.commands.drop_session(session)
        counts.append(count_objects(connection.commands))
    assert counts[-1] == counts[0]


@pytest.mark.virtual_clock
async def test_an_idle_service_proposes_a_command_once_the_upgrade_that_it_awaits_is_done() -> None:
    async with world() as here:
        await attached(here)
        await trio.sleep(1)
        here.replica.is_awaited_by = lambda payload: True
        result = here.begin(Add("a"), timeout=2, waits=False)
        await trio.sleep(1)
        assert not here.replica.counts
        here.replica.is_awaited_by = lambda payload: False
        assert await result.value() == 1


@pytest.mark.virtual_clock
async def test_an_open_is_not_retried_after_its_connection_has_closed() -> None:
    async with world(only_reads=True) as here:
        here.replica.lose_leader()
        link = here.service.connect_local(Heard())
        link.send(Open(b"nonce", b"hash", 10 * S))
        await trio.testing.wait_all_tasks_blocked()
        link.close()
        await trio.testing.wait_all_tasks_blocked()
        here.replica.find_leader()
        await trio.sleep(1)
        assert not here.replica.sessions


@pytest.mark.virtual_clock
async def test_the_refusal_of_one_open_is_not_sent_to_other_clients() -> None:
    async with world(only_reads=True) as here:
        propose = here.replica.propose

        def refuse_one(items: Sequence[Item]) -> list[Item]:
            if any(b"unwanted" in item.payload for item in items):
                raise errors.Refused("invalid-command", "an older member cannot read this")
            return propose(items)

        here.replica.propose = refuse_one
        refused, other = Heard(), Heard()
        here.service.connect_local(refused).send(Open(b"unwanted", b"hash", 10 * S))
        here.service.connect_local(other).send(Open(b"other", b"hash", 10 * S))
        await trio.sleep(0.01)
        assert [[type(message) for message in one.messages] for one in (refused, other)] == [[Failed], [Opened]]
