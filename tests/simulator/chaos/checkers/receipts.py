"""Checks that a replica with unedited plugins never needs a receipt, and never reports a difference (SAFETY 99).

Both would go unnoticed otherwise, because the replica repairs itself.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Final
from weakref import WeakSet

from tauraft.fsm import FSM
from tauraft.server.replica.result_check import ResultCheck
from tauraft.server.state_machine.replay.receipts import Receipts
from tests.simulator.chaos.reach import Call, Mechanism, counting

EDITED: Final = WeakSet[type[FSM]]()  # the classes that differ on purpose


def checking_receipts() -> AbstractContextManager[object]:
    """Check every replica in this process for the duration of the block."""
    return counting(
        [
            Mechanism("found", ResultCheck, "found", _check_difference),
            Mechanism("restored", Receipts, "_move_to", _check_restoring, lambda one: one._runner.state.revision),
        ]
    )


def _check_difference(call: Call) -> None:
    results, difference, *_ = call.arguments
    assert _is_edited(results._receipts), f"{results._raft.me.peer_id} has no edited plugin, but found {difference}"


def _check_restoring(call: Call) -> None:
    receipts, revision = call.arguments
    assert _is_edited(receipts), f"a replica without an edited plugin needed a receipt to reach revision {revision}"


def _is_edited(receipts: Receipts) -> bool:
    return any(type(fsm) in EDITED for fsm in receipts.third_party)
