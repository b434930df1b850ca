"""Re-exports the built-in commands, such as ``Put`` and ``Enqueue``, for use in transactions."""

from tauraft_primitives.counters.messages import Add
from tauraft_primitives.fencing.messages import CheckHold
from tauraft_primitives.kv.messages import Delete, Get, Put
from tauraft_primitives.queues.messages import Ack, Enqueue

__all__ = ["Ack", "Add", "CheckHold", "Delete", "Enqueue", "Get", "Put"]
