"""The events that ``kv.watch`` yields. They are defined in ``tauraft_primitives.kv.events``."""

from tauraft_primitives.kv.events import Delete, Event, Expire, Put, Resync

__all__ = ["Delete", "Event", "Expire", "Put", "Resync"]
