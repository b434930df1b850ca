"""Two releases of one plugin version, and a pair of members that run them and lead in turn."""

from collections.abc import Mapping
from dataclasses import field, make_dataclass
from enum import StrEnum
from types import SimpleNamespace

from tauraft.core import SnapshotMeta
from tauraft.fsm import FSM, Context, Index, Table, applies
from tauraft.server.state_machine import Machine, Registry
from tauraft.server.state_machine.image import read_image
from tests.server.state_machine.effects.harness import Preparing

ORDERS = "acme.orders/orders"
_acts = []


def release(is_new):
    """Return the classes of one release. Its command ``act`` runs whatever function a test passes to ``Members.run``."""

    def record(name, fields, added, **options):
        return make_dataclass(name, [*fields, *added * is_new], frozen=True, **options)

    state = StrEnum("State", "open sent held" if is_new else "open sent")
    line = record("Line", [("item", str), ("count", int)], [("colour", str, field(default=""))], slots=True)
    order = record(
        "Order",
        [
            ("count", int),
            ("state", state, field(default=state.open)),
            ("lines", tuple[line, ...], field(default=())),
            ("gift", line | None, field(default=None)),
            ("by_shelf", Mapping[int, line], field(default_factory=dict)),
        ],
        [("paid", bool, field(default=False))],
    )
    place = record("Place", [("shelf", int)], [("level", int, field(default=0))], order=True)

    class Orders(FSM, name="acme.orders"):
        orders: Table[str, order]
        archive: Table[int, tuple[order, ...]]
        totals: Table[tuple[str, state], int]
        stock: Table[place, int]
        by_count: Index[int, str, order] = Index("orders", lambda row: row.count)

        @applies
        def act(self, context: Context) -> order | None:
            answer = _acts[-1](self, classes, context)
            return answer if isinstance(answer, order) else None

        @applies
        def file(self, context: Context, row: order) -> None:
            self.archive[0] = (row,)

    classes = SimpleNamespace(State=state, Line=line, Order=order, Place=place, Orders=Orders)
    return classes


OLD, NEW = release(False), release(True)


class Members(Preparing):
    """An old and a new member. After each entry, the harness checks that both have the same digest and size."""

    def __init__(self, old=OLD.Orders, new=NEW.Orders):
        super().__init__(old, is_deterministic=False)
        self.old, self.new = self.machine, restarted(self.machine, new)
        self.follower, self._kinds = self.new, (old, new)
        self.session = self.open()

    def lead(self, machine):
        self.machine, self.follower = machine, self.old if machine is self.new else self.new
        self.registry = machine.registry

    def run(self, machine, act):
        """Let ``machine`` lead, and run ``act(fsm, classes, context)`` in a command. Return the reply."""
        self.lead(machine)
        _acts.append(act)
        try:
            return self.session.run(self._kinds[machine is self.new].act())
        finally:
            _acts.pop()

    def store(self, table, key, row):
        """Let the new member write a row."""
        _ = self.run(self.new, lambda fsm, *_: getattr(fsm, table).__setitem__(key, row)).value

    def restart_old(self):
        self.old = restarted(self.old, self._kinds[0])
        self.lead(self.new)


def snapshot_of(machine):
    view = machine.freeze()
    try:
        return view, [row for rows in view.slices(100) for row in rows]
    finally:
        view.close()


def restarted(machine, *fsms):
    """Return a member with these plugins, which has loaded a snapshot of ``machine``."""
    (view, rows), loading = snapshot_of(machine), Machine(Registry(fsms))
    loading.adopt(read_image(loading, SnapshotMeta(view.index, view.term, view.membership), view.extra, rows))
    return loading
