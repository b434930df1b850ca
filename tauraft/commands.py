"""Re-exports the built-in commands, such as ``Put`` and ``Enqueue``, for use in transactions and handlers."""

from tauraft_primitives.counters.messages import Add
from tauraft_primitives.fencing.messages import CheckHold
from tauraft_primitives.kv.messages import Delete, Get, Increment, Put
from tauraft_primitives.queues.messages import Ack, CancelItem, DeadLetter, Enqueue, OnDeadLetter

__all__ = [
    "Ack",
    "Add",
    "CancelItem",
    "CheckHold",
    "DeadLetter",
    "Delete",
    "Enqueue",
    "Get",
    "Increment",
    "OnDeadLetter",
    "Put",
]
