"""Members that have different releases of one plugin, and take turns at leading."""

from dataclasses import dataclass

from tauraft.core import SnapshotMeta
from tauraft.fsm import FSM, Command, Table, applies
from tauraft.server.state_machine import Machine, Registry
from tests.primitives.harness import Harness
from tests.server.state_machine.effects.harness import Preparing

NAME = "test.club"
ACTS = []


@dataclass(frozen=True)
class Act(Command[None], fsm=NAME):
    pass


class Club(FSM, name=NAME):
    emails: Table[int, str]

    @applies(Act)
    def act(self, command, context):
        ACTS.pop()(self)


@dataclass(frozen=True)
class Note:
    text: str
    tags: tuple[int, ...] = ()


class WithNotes(Club):
    notes: Table[tuple[str, int], Note]


def snapshot_rows(machine):
    view = machine.freeze()
    rows = [row for rows in view.slices(100) for row in rows]
    view.close()
    return SnapshotMeta(view.index, view.term, view.membership), view.extra, rows


def restarted(machine, *fsms):
    """Return a machine with this code, which has loaded a snapshot of ``machine``."""
    fresh = Machine(Registry(fsms))
    fresh.load(*snapshot_rows(machine))
    return fresh


class Members(Preparing):
    """The leader ``machine`` and a ``follower``. Each entry checks that their digests and sizes are equal."""

    def __init__(self, leader, follower, *others):
        self.follower, self.direct, self.logged_bytes = Machine(Registry([follower, *others])), None, 0
        Harness.__init__(self, leader, *others)

    def act(self, action):
        ACTS[:] = [action]
        return self.open().run(Act()).value

    def swap(self):
        """Let the follower lead."""
        self.machine, self.follower = self.follower, self.machine
        self.registry = self.machine.registry


def club(machine):
    return machine.state.fsms[NAME]
