"""Tests how much a busy session slows down another session.

Time is simulated: the clock advances only for network latency, bytes sent and commands applied.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any

from tauraft.core.messages import Entry
from tauraft.fsm import Command, Message
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.limits import BYTE_NS, MIB
from tauraft.protocol.system import Open
from tauraft.server.state_machine.batch import Item
from tauraft.server.state_machine.sessions.store import Outcome, SessionEvent
from tauraft_primitives.kv.messages import Put
from tests.server.replica.cluster import Cluster

MILLISECOND_NS = 1_000_000
WAY_NS = MILLISECOND_NS
APPLY_NS = 50_000  # the time to apply one command


class Line:
    """Three replicas with 1 ms of latency between them. Sending bytes and applying commands take simulated time."""

    def __init__(self) -> None:
        self.cluster = Cluster("abc").start()
        self.leader = self.cluster.elect("a")
        self.cluster.tick(5)
        self.answered: dict[int, int] = {}  # the number of answers for each session
        self.opened: list[int] = []
        self.leader.add_listener(self)
        machine, apply = self.leader.machine, self.leader.machine.apply

        def slowly(entry: Entry, decoded: Sequence[Message[Any] | None] | None = None) -> Any:
            self.cluster.clock.now_ns += APPLY_NS * len(machine.batch_of(entry).items)
            return apply(entry, decoded)

        machine.apply = slowly  # type: ignore[method-assign]

    def applied(self, index: int, outcomes: Sequence[Outcome], events: Sequence[SessionEvent]) -> None:
        for outcome in outcomes:
            self.answered[outcome.session] = self.answered.get(outcome.session, 0) + 1
        self.opened += [event.session for event in events if event.kind == "opened"]

    def leader_changed(self, leader: object) -> None: ...

    def session(self) -> int:
        number = len(self.opened)
        self.leader.propose_system(Open(b"%d" % number, b"", 3_600 * 10**9, "x", "host", 1, None))
        self.cluster.pump()
        return self.opened[number]

    def step(self) -> None:
        """Deliver the pending frames, after one network delay plus the busiest sender's transmission time."""
        cluster = self.cluster
        frames, cluster.frames = cluster.frames, []
        sent = {sender: 0 for sender, _, _ in frames} | {"": 0}
        for sender, _, frame in frames:
            sent[sender] += len(frame)
        cluster.clock.now_ns += WAY_NS + BYTE_NS * max(sent.values()) // 2
        for sender, to, frame in frames:
            cluster[to].frames_received(sender, [frame])
        for node in cluster.nodes.values():
            node.replica.turn()

    def median_put_ns(self, beside: Command[Any] | None = None, at_once: int = 8) -> float:
        """Return the median latency of a session that sends a put every 10 ms.

        Meanwhile, another session keeps ``at_once`` copies of the command ``beside`` in flight.
        """
        writer, other = self.session(), self.session()
        clock, answered, sent, took = self.cluster.clock, self.answered, 0, list[int]()
        for number in range(1, 16):
            began_ns = clock.now_ns
            self.leader.intake.propose([Item(writer, number, number, 0, encode_message(Put("small", b"x")))])
            while clock.now_ns < began_ns + 10 * MILLISECOND_NS or len(took) < number:
                if beside is not None and sent - answered.get(other, 0) < at_once:
                    sent += 1
                    self.leader.intake.propose([Item(other, sent, max(1, sent - at_once), 0, encode_message(beside))])
                    continue
                self.step()
                if answered.get(writer, 0) == number > len(took):
                    took.append(clock.now_ns - began_ns)
        assert beside is None or answered[other] >= 5, "it has its share"
        return statistics.median(took)


def test_a_stream_of_large_puts_at_most_doubles_another_clients_latency() -> None:
    alone_ns = Line().median_put_ns()
    assert Line().median_put_ns(Put("large", bytes(MIB))) <= 2 * alone_ns


def test_thousands_of_puts_in_flight_at_most_double_another_clients_latency() -> None:
    alone_ns = Line().median_put_ns()
    assert Line().median_put_ns(Put("small", b"x"), at_once=5_000) <= 2 * alone_ns
