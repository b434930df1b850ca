"""A third-party plugin, written for 0.12.0, with two edited releases of its only version.

Released code has run this plugin to write the data directories and the log in this folder. Do not change what it
stores, answers or raises: it stands for a package that users have installed and that tauraft must keep running.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from tauraft import hookimpl
from tauraft.fsm import FSM, Context, Index, Table, answers, applies
from tauraft_primitives.queues.messages import CancelItem, DeadLetter, Enqueue, OnDeadLetter

PARCELS: Final = "acme.parcels"
DELIVERIES: Final = "deliveries"  # the name of a queue


@dataclass(frozen=True, slots=True)
class Parcel:
    content: bytes
    scans: int = 0
    lost_because: str = ""


class Parcels(FSM, name=PARCELS):
    parcels: Table[str, Parcel]
    by_scans: Index[int, str, Parcel] = Index("parcels", lambda parcel: parcel.scans)

    @applies
    def pack(self, context: Context, names: list[str], size_bytes: int = 0) -> None:
        for name in names:
            self.parcels[name] = Parcel(bytes(size_bytes))

    @applies
    def scan(self, context: Context, name: str) -> int:
        """Count a scan. This raises ``KeyError`` for an unknown parcel, so its timer fails."""
        parcel = self.parcels[name]
        self.parcels[name] = replace(parcel, scans=parcel.scans + 1)
        return parcel.scans + 1

    @applies
    def scan_later(self, context: Context, name: str, after_s: int, times: int = 1) -> None:
        for number in range(times):
            context.schedule(f"{name}/{number}", timedelta(seconds=after_s), Parcels.scan(name))

    @applies
    def ship(self, context: Context, name: str) -> None:
        context.run(Enqueue(DELIVERIES, b"", name))
        context.run(OnDeadLetter(DELIVERIES, name, Parcels.lose(name)))

    @applies
    def recall(self, context: Context, name: str) -> bool:
        return bool(context.run(CancelItem(DELIVERIES, name)))

    @applies
    def lose(self, context: Context, name: str, letter: DeadLetter | None = None) -> None:
        assert letter is not None
        self.parcels[name] = replace(self.parcels[name], lost_because=letter.reason)

    @answers
    def scanned(self, times: int) -> dict[str, Parcel]:
        return dict(self.by_scans.find(times))


class WithWeights(Parcels):
    """An edit that adds a table and two methods. A log is replayed without it."""

    weights: Table[str, int]

    @applies
    def weigh(self, context: Context, name: str, grams: int) -> None:
        self.weights[name] = grams

    @applies
    def weigh_later(self, context: Context, name: str, grams: int) -> None:
        context.schedule(f"weigh/{name}", timedelta(seconds=1), WithWeights.weigh(name, grams))


class WithOtherSignature(Parcels):
    """An edit that contradicts ``WithWeights``. Only a cluster of one member accepts it."""

    @applies
    def weigh(self, context: Context, name: str, grams: str) -> None:
        pass


@hookimpl
def tauraft_fsms() -> list[type[FSM]]:
    return [Parcels]
