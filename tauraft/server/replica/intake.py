"""Takes the commands, reads and membership changes that are submitted to a replica, and passes them to the leader.

All methods are called in the engine's event loop and never block. Slow operations report their result later, to a
callback or a ``ReplicaListener``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

import trio

from tauraft.core import Index, Member, MembershipChange
from tauraft.errors import NoLeader, Overloaded
from tauraft.fsm import Message
from tauraft.server.replica import wire
from tauraft.server.replica.applying import Applying
from tauraft.server.replica.availability import Availability
from tauraft.server.replica.leading import Leading
from tauraft.server.replica.proposing.admission import Admission
from tauraft.server.replica.proposing.deferred_sends import DeferredSends
from tauraft.server.replica.proposing.proposer import Proposer
from tauraft.server.replica.reads import Reads
from tauraft.server.replica.roster import Roster
from tauraft.server.state_machine import Item, Outcome, StoredState, pack_item, unpack_items
from tauraft.transport.transport import Channel

LEADER_PAUSE_S: Final = 0.05


class Intake:
    """The way into a replica's log.

    ``turn_now`` processes the replica's pending work in the calling task, and ``wake`` has it processed soon.
    """

    def __init__(
        self,
        roster: Roster,
        availability: Availability,
        admission: Admission,
        proposer: Proposer,
        reads: Reads,
        leading: Leading,
        applying: Applying,
        deferred: DeferredSends,
        channel: Channel,
        *,
        turn_now: Callable[[], object],
        wake: Callable[[], object],
    ) -> None:
        self.admission, self.wake = admission, wake
        self._raft, self._machine, self._clock, self._me = roster.raft, roster.machine, roster.clock, roster.me
        self._availability, self._proposer, self._reads, self._leading = availability, proposer, reads, leading
        self._applying, self._deferred, self._channel, self._turn_now = applying, deferred, channel, turn_now

    # Commands.

    def propose(self, items: Sequence[Item]) -> list[Item]:
        """Queue commands for the log, or forward them to the leader. They may be lost silently if the leader changes.

        Return the commands that did not fit into the queue. Raise ``InvalidCommand`` if a payload cannot be decoded,
        and ``NoLeader`` if no leader is known. After an error, none of the commands is accepted. A closed gate drops
        the commands of clients.
        """
        admitted, queue = list(map(self.admission.admit, items)), self._proposer.queue
        suspension = self._availability.suspension
        if suspension is not None:
            queue.lost += len(items)
            raise suspension.error()
        leader = self._raft.leader
        if leader is None:
            queue.lost += len(items)
            raise NoLeader(
                "no leader is known at this moment, so nothing was sent; try again, or run `tauraft status` to see "
                "which members are down"
            )
        refused = queue.add(self._availability.gate.passing(admitted))
        if leader == self._me:
            self._turn_now()
        else:
            self.forward(leader)
        return refused

    def propose_system(self, message: Message[Any]) -> None:
        """Propose a system command, which belongs to no client session. Raise ``Overloaded`` if the queue is full."""
        if self.propose([Item(0, 0, 0, 0, self._machine.registry.encode(message))]):
            raise Overloaded(
                f"the replica's command queue is too full ({len(self._proposer.queue):,} commands are waiting). The "
                "command was not accepted; try again shortly",
                retry_after=0.1,
            )

    def propose_change(self, change: MembershipChange) -> Index:
        """Propose a membership change on the leader, and return the index of its log entry.

        Raise ``MembershipChangeRefused`` if the change cannot be proposed.
        """
        index = self._raft.change_membership(change)
        self.wake()
        return index

    def forward(self, leader: Member) -> None:
        """Forward all queued commands to the leader, in frames no larger than a log entry.

        If a frame is lost, the callers that are waiting for its commands propose them again.
        """
        queue = self._proposer.queue
        while len(queue):
            batch = [pack_item(item) for item in queue.take_to_forward()]
            self._channel.send(leader.peer_id, wire.pack(wire.FORWARD, batch))

    def take_forwarded(self, sender: str, frame: bytes) -> None:
        leadership = self._leading.current()
        if leadership is not None:
            items, gate = unpack_items(wire.unpack(frame)), self._availability.gate
            leadership.take_forwarded(sender, items, self.admission, gate, self._clock.monotonic_ns())

    def stored(self, session: int, sequence: int) -> Outcome | StoredState:
        """Return the stored result of a session's command.

        If there is no result, return a ``StoredState`` that says why: the command has not been applied here, is still
        waiting, or has already been acknowledged.

        Raise ``SessionLost`` if the session does not exist.
        """
        if self._machine.receipts.difference is not None:
            return StoredState.UNKNOWN  # neither the answers nor the sessions of this state can be trusted
        return self._machine.answers.stored(session, sequence)

    # Reads.

    def read_index(self, done: Callable[[int | None], object]) -> None:
        """Start a linearizable read, and call ``done(index)`` once it is confirmed and ``index`` is applied locally.

        Call ``done(None)`` instead if there is no leader.
        """
        if self._raft.leader is None or self._availability.suspension is not None:
            done(None)
            return
        self._reads.add(done)
        self._turn_now()

    def when_applied(self, index: Index, done: Callable[[], object]) -> None:
        """Call ``done`` once this replica has applied entry ``index``, or immediately if it already has."""
        self._applying.when_applied(index, done)

    def after_next_entry(self, done: Callable[[], object]) -> None:
        self._applying.when_applied(self._machine.applied_index + 1, done)

    def attend(self) -> None:
        """Ask the leader to send new entries and commit indexes to this replica promptly.

        Call this when a client is watching, waiting or reading here. The effect lasts until the next heartbeat.
        """
        self._deferred.attend()


async def confirm_read(intake: Intake) -> None:
    """Wait until the replica has applied every write that was acknowledged before this call."""
    told: list[Index | None] = [None]
    while told[-1] is None:
        answered = trio.Event()

        def done(index: Index | None, answered: trio.Event = answered) -> None:
            told.append(index)
            answered.set()

        intake.read_index(done)
        await answered.wait()
        if told[-1] is None:
            await trio.sleep(LEADER_PAUSE_S)
