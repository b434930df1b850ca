"""Plays a plugin's author, who edits the source and starts a cluster of one member in this process."""

import sys
from types import ModuleType

import pytest
import trio

import tauraft
from tauraft.engine.engine import SystemClock
from tauraft.node.edited_code.plugin_reset import LAST_STATE
from tauraft.node.evidence_file import FILE
from tauraft.server.replica import SnapshotMover, run_at_once
from tauraft.storage.snapshot_store import SnapshotStore

SOURCE = """
from dataclasses import dataclass
from datetime import timedelta
from tauraft.commands import Put
from tauraft.fsm import FSM, Context, Index, Table, answers, applies

@dataclass(frozen=True)
class Seat:
    price: int
    row: int = 1

class Seats(FSM, name="acme.seats"):
    seats: Table[str, Seat]
    by_row: Index[int, str, Seat] = Index("seats", lambda seat: seat.row)
    log: Table[int, str]

    @applies
    def reserve(self, context: Context, name: str) -> int:
        self.seats[name] = Seat(10)
        self.log[context.new_revision()] = name
        context.schedule(name, timedelta(hours=1), Seats.expire(name, 7))
        context.run(Put(name, b"reserved"))
        return 0

    @applies
    def expire(self, context: Context, seat: str, fee: int = 0) -> None:
        del self.seats[seat]

    @answers
    def prices(self) -> tuple[int, ...]:
        return tuple(seat.price for seat in self.seats.values())
"""
LOG = "    log: Table[int, str]\n"
NEW_PRICE, NEW_TABLE = ("Seat(10)", "Seat(20)"), (LOG, LOG + "    notes: Table[str, str]\n")
NEW_QUERY = "    @answers", "    @answers\n    def count(self) -> int:\n        return 0\n    @answers"
ONE_MORE_REVISION = "return 0", "return context.new_revision()"
REWORDED = 'b"reserved"', 'b"taken"'


def leave_last_state(directory, cluster):
    """Run ``cluster``, and store its final state as releases up to 0.11.0 could. Return the folder of that state."""
    with cluster:
        replica, secret = cluster._host.replica, cluster._host.replica.snapshots._store._secret
    (member,) = directory.rglob(FILE)
    (folder := member.with_name(LAST_STATE)).mkdir()
    store = SnapshotStore(str(folder), secret=secret)
    store.open()
    trio.run(SnapshotMover(store, SystemClock(), run_at_once, "").take, replica.machine, lambda: True)
    return folder


class Author:
    def __init__(self, directory, monkeypatch, **options):
        self._options = options
        self.directory, self._monkeypatch = directory, monkeypatch
        self.source = SOURCE

    def start(self, old="", new="", *, folder="node", **options):
        """Return a cluster object whose plugin has ``new`` in place of ``old``."""
        assert old in self.source
        module = ModuleType("acme_seats")
        self._monkeypatch.setitem(sys.modules, "acme_seats", module)
        exec(self.source.replace(old, new), vars(module))
        self.seats = module.Seats
        options = {"preset": "local", "expect": 1, "discovery": [], **self._options, **options}
        return tauraft.Cluster("/raft/seats", data_dir=self.directory / folder, plugins=[self.seats], **options)

    def reserve(self, name, *edit, **options):
        """Reserve a seat in a run of its own, and return the prices of all seats."""
        with self.start(*edit, **options) as cluster:
            cluster.submit(self.seats.reserve(name))
            return cluster.query(self.seats.prices())

    def refusal(self, *edit, **options):
        with pytest.raises(tauraft.PluginMissing) as refused, self.start(*edit, **options):
            pass
        return str(refused.value)

    def file(self, name):
        (path,) = self.directory.rglob(name)
        return path

    def stored(self):
        return {path: path.read_bytes() for path in self.file("raft-seats").rglob("*") if path.is_file()}
