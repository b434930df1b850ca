"""Provides a session whose replica puts the system's commands before those of sessions."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import trio

from tauraft.client.session import State
from tauraft.protocol.acknowledged import ACKNOWLEDGEMENT
from tauraft.server.service.command_service import CommandService
from tauraft.server.state_machine.batch import Item
from tests.client.seats import Book, Outcomes, Seats
from tests.server.service.connected_session import Result, World
from tests.server.service.machine_replica import MachineReplica
from tests.server.service.memory_replica import clock


class UnfairReplica(MachineReplica):
    """Puts the system's commands before those of sessions, as a leader's queue may, and can lose proposals."""

    lose_proposals = 0
    acknowledgements = 0

    def propose(self, items: Sequence[Item]) -> None:
        if self.lose_proposals:
            self.lose_proposals -= 1
            return
        self.acknowledgements += sum(item.payload == ACKNOWLEDGEMENT for item in items)
        super().propose(items)
        self._log.sort(key=lambda item: item.session != 0)


class Shop(World):
    def __init__(self, break_at: int | None) -> None:
        super().__init__(break_at)
        self.replica: Any = UnfairReplica([Seats], clock)
        self.dialer.service = self.service = CommandService(self.replica, clock, call=self.replica.call)

    @property
    def seats(self) -> dict[int, str]:
        return dict(self.replica.machine.runner.answer(Outcomes(), clock()))

    async def answered(self, seat: int) -> Result:
        """Book a seat. The answer reaches the session, and the caller does not take it yet."""
        result = self.begin(Book(seat))
        await result.value()
        return result

    async def close(self) -> None:
        closed = trio.Event()
        self.session.close(closed.set)
        await closed.wait()
        assert self.session.state is State.CLOSED and not self.replica.machine.sessions

    async def kill(self) -> None:
        self.dialer.is_down = True
        self.dialer.cut()
        await trio.sleep(30)
        assert not self.replica.machine.sessions
