"""Cancels every kind of wait at random moments, and at once begins the next. Covers: SAFETY 4.

Nothing may stay behind, and no cancelled wait may be counted. The test decides when the replica applies commands, and
delays withdrawals more than other commands, as a leader's queue or a lost message may. The seed chooses the moments and
the delays. The engine runs on its own thread, so two runs of one seed are similar but not identical.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from random import Random
from typing import Any, Final

import anyio
import pytest

from tauraft.facade.primitives import AsyncPrimitives
from tauraft.fsm import FSM
from tauraft.hookspecs.plugin_finder import find_plugins
from tauraft.protocol.system import Withdraw
from tauraft.server.state_machine.batch import Item
from tauraft_primitives.locks.messages import AwaitRecall
from tests.client.seats import Note, Seats, WaitForEver
from tests.facade.facades import awaited
from tests.facade.waits import KINDS, Wait
from tests.server.service.machine_replica import MachineHost, MachineReplica

BUNDLED: Final = [fsm for fsm in find_plugins(autoload=True).fsms if fsm.__module__.startswith("tauraft_plugins.")]
ROUNDS: Final = 8
LONGEST_WAIT: Final = 8  # in steps of the replica


def commands_that_wait(fsms: Sequence[type[FSM]]) -> set[type[Any]]:
    """Return the commands that can be withdrawn, or whose handler may return a ticket."""
    return {
        message
        for fsm in fsms
        for message in fsm.messages()
        if (handler := fsm.command_handler(message)) is not None
        and (fsm.withdraw_handler(message) or "Ticket" in str(inspect.signature(handler).return_annotation))
    }


def test_every_waiting_command_is_covered_by_the_cancellation_tests() -> None:
    missing = commands_that_wait(BUNDLED) - {command for command, _ in KINDS.values()}
    assert not missing, "add a kind to tests/facade/waits.py for each of these commands"


def test_the_coverage_check_detects_a_new_waiting_command() -> None:
    found = commands_that_wait([*BUNDLED, Seats]) - commands_that_wait(BUNDLED)
    assert WaitForEver in found and Note not in found


class SteppedReplica(MachineReplica):
    """Applies the commands and withdrawals of sessions only in ``step``, and records what happens to their waits."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.dice: Random | None = None  # until this is set, everything is applied at once
        self.applied: dict[tuple[int, int], type[Any]] = {}  # by session and sequence
        self.withdrawn: set[type[Any]] = set()
        self.overtaken: list[str] = []  # describes each time that a session had two waits of one class
        self.stalled: type[Any] | None = None  # a command of this class stays queued until a withdrawal follows it
        self.has_stalled = False
        self._queued: list[tuple[Item, Any]] = []

    def propose(self, items: Sequence[Item]) -> None:
        self._queued += [(item, self.decode(item.payload)) for item in items]
        if self.dice is None:
            self.step()

    def step(self) -> None:
        chance = 0.0 if self.dice is None else self.dice.random()
        kinds = {type(message) for _, message in self._queued}
        if self.dice is not None and self.stalled in kinds:
            self.has_stalled = True
            if Withdraw not in kinds:
                return
            self.stalled, chance = None, 0.0
        queued, self._queued = self._queued, []
        for item, message in queued:
            if chance > (0.3 if isinstance(message, Withdraw) else 0.8):
                self._queued.append((item, message))
                continue
            if isinstance(message, Withdraw):
                self.withdrawn.add(self.applied.get((message.session, message.sequence), Withdraw))
            self.applied[item.session, item.sequence] = type(message)
            super().propose([item])
            self._apply()
            self._note_double_wait(item.session)

    def waits_of(self, session: int) -> list[type[Any]]:
        found = self.machine.sessions.get(session)
        return [] if found is None else [self.applied[session, sequence] for sequence in found.tickets]

    def _note_double_wait(self, session: int) -> None:
        waits = self.waits_of(session)
        if self.dice is not None and len(set(waits)) < len(waits):
            self.overtaken.append(f"session {session} has the waits {waits}")

    def rows_with_tickets(self) -> list[str]:
        rows = [
            f"{name}: {row!r}"
            for name, fsm in self.machine.state.fsms.items()
            for table in fsm.tables()
            if table is not getattr(fsm, "listeners", None)  # a session that has held a lock keeps listening
            for row in table.items()
        ]
        return [row for row in rows if "Ticket(" in row]


class SteppedHost(MachineHost):
    make_replica = SteppedReplica


class Run:
    """Cancels one kind of wait repeatedly. At any time, the waiter has at most one wait that is not cancelled."""

    def __init__(self, replica: SteppedReplica, mine: AsyncPrimitives, wait: Wait, dice: Random) -> None:
        self._replica, self._mine, self._wait, self._dice = replica, mine, wait, dice
        self._stepped = anyio.Event()
        self._is_over = False

    async def step_for_ever(self) -> None:
        while True:
            await self._mine._caller.look(lambda host: self._replica.step(), 60)
            stepped, self._stepped = self._stepped, anyio.Event()
            stepped.set()

    async def cancel_on_the_way(self, command: type[Any]) -> None:
        """Cancel one wait that is certain to be applied before its withdrawal."""
        self._replica.stalled = command
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(self._attempt, scope := anyio.CancelScope())
            while not self._replica.has_stalled:
                await self._stepped.wait()
            scope.cancel()
        await self._mine.barrier()
        assert command in self._replica.withdrawn

    async def cancel_at_random(self) -> None:
        async with anyio.create_task_group() as offers:
            offers.start_soon(self._offer_at_random)
            for _ in range(ROUNDS):
                async with anyio.create_task_group() as tasks:
                    # The first wait is in another task, which does not run between its cancellation and the next wait.
                    tasks.start_soon(self._attempt, scope := anyio.CancelScope())
                    await self._cancel_soon(scope)
                    for _ in range(2):
                        tasks.start_soon(self._cancel_soon, scope := anyio.CancelScope())
                        await self._attempt(scope)
            self._is_over = True

    async def _attempt(self, scope: anyio.CancelScope) -> None:
        results = []
        with scope:
            results.append(await self._wait.wait())
        for result in results:
            await self._wait.succeeded(result)

    async def _cancel_soon(self, scope: anyio.CancelScope) -> None:
        await self._pause(LONGEST_WAIT)
        scope.cancel()

    async def _offer_at_random(self) -> None:
        while not self._is_over:
            await self._stepped.wait()
            await self._pause(2 * LONGEST_WAIT)
            await self._wait.offer()

    async def _pause(self, most_steps: int) -> None:
        for _ in range(self._dice.randrange(most_steps)):
            await self._stepped.wait()


async def cancel_waits(name: str, seed: int) -> None:
    command, prepare = KINDS[name]
    host = SteppedHost(BUNDLED)
    async with awaited(host, 300) as mine, awaited(host, 300) as other:
        replica = host.replica
        assert isinstance(replica, SteppedReplica)
        wait = await prepare(mine, other)
        run = Run(replica, mine, wait, Random(f"{name} {seed}"))
        replica.dice = Random(seed)
        try:
            with anyio.fail_after(50):
                async with anyio.create_task_group() as tasks:
                    tasks.start_soon(run.step_for_ever)
                    if command is not None:
                        await run.cancel_on_the_way(command)
                    await run.cancel_at_random()
                    await mine.barrier()
                    assert set(replica.waits_of(mine.session.id)) <= {AwaitRecall} - {command}
                    await wait.check()
                    await mine.barrier()
                    tasks.cancel_scope.cancel()
        finally:
            replica.dice = None
            await mine._caller.look(lambda host: replica.step(), 60)
        assert not replica.overtaken
        assert not await mine._caller.look(lambda host: replica.rows_with_tickets(), 60)
        assert not host.service._watches.is_any_open


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("name", KINDS)
def test_a_cancelled_wait_leaves_nothing_behind_and_is_not_counted(name: str, backend: str) -> None:
    anyio.run(cancel_waits, name, 0, backend=backend)


@pytest.mark.soak
@pytest.mark.parametrize("name", KINDS)
def test_cancelled_waits_with_more_seeds(name: str) -> None:
    for seed in range(1, 21):
        anyio.run(cancel_waits, name, seed, backend="trio" if seed % 2 else "asyncio")
