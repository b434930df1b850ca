"""A harness that prepares each entry as a leader does, and compares the result with that of a direct run."""

from dataclasses import replace

from tauraft.core import Entry, EntryKind
from tauraft.server.state_machine import PIECE_BYTES, STRUCTURAL, Batch, Machine, Registry, pack_item
from tauraft.server.state_machine.timers import TIMER_TABLES
from tests.primitives.harness import Harness


def whole_state(machine):
    """Return everything that is replicated, including the order of sessions and request ids."""
    sessions = [
        (replace(one, acknowledged=None, places=None, answers={}, tickets={}, shared_waits=None), one.encode())
        for one in machine.sessions
    ]
    requests = list(machine.state.requests.records.values()), machine.state.requests.digest
    rows = machine.tables.digest(), machine.tables.size_bytes()
    return (
        machine.runner.state.counters(),
        machine.state.paused,
        machine.runner.state.quota_bytes,
        rows,
        sessions,
        requests,
    )


def frames_of(machine):
    """Return the last entry's changes as watches see them."""
    frames = [
        frame._replace(changes=[change for change in frame.changes if change[0] not in TIMER_TABLES])
        for frame in machine.runner.changes
    ]
    return [frame for frame in frames if frame.changes]


class Preparing(Harness):
    """``machine`` prepares and writes. ``follower`` only writes, and ``direct`` runs the commands as level 7 does."""

    def __init__(self, *fsms, is_deterministic=True):
        self.follower = Machine(Registry(fsms))
        self.direct = Machine(Registry(fsms)) if is_deterministic else None
        self.logged_bytes = 0
        super().__init__(*fsms)

    def batch(self, items, **fields):
        return Batch(self.now_ns, self.wall_ns, "leader", list(map(pack_item, items)), **fields)

    def prepare(self, items):
        before = whole_state(self.machine)
        messages = [self.registry.decode(item.payload) for item in items]
        prepared = self.machine.prepare(self.machine.applied_index + 1, self.term, self.batch(items), messages)
        assert whole_state(self.machine) == before
        return prepared

    def append(self, batch, machines=None):
        data = batch.encode()
        self.logged_bytes += len(data)
        return [
            machine.apply(Entry(machine.applied_index + 1, self.term, EntryKind.BATCH, data))
            for machine in machines or (self.machine, self.follower)
        ]

    def pieces(self, effects, size=PIECE_BYTES):
        starts = range(0, len(effects), size)
        return [self.batch([], effects=effects[at : at + size], piece=(at // size, len(starts))) for at in starts]

    def commit(self, items):
        if any(type(self.registry.decode(item.payload)) in STRUCTURAL for item in items):
            batches = [self.batch(items)]
        else:
            batches = self.pieces(self.prepare(items).effects)
        for batch in batches:
            told, told_by_follower = self.append(batch)
        assert (told, whole_state(self.machine)) == (told_by_follower, whole_state(self.follower))
        if self.direct is not None:
            assert self.append(self.batch(items), [self.direct]) == [told]
            assert whole_state(self.direct) == whole_state(self.follower)
            assert frames_of(self.direct) == frames_of(self.follower)
        for outcome in told[0]:
            if (reply := self._waiting.get((outcome.session, outcome.sequence))) is not None:
                reply.outcome = outcome
