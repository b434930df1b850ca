"""The events that ``kv.watch`` yields: one for each key, sorted by revision; events of one revision come together.

``revision`` is that of the command that made the change, or of the whole transaction. To continue later, pass the last
one seen as ``since_revision``. ``expires_in`` of an entry counts from the moment of the event.
"""

from __future__ import annotations

from typing import TypeAlias

from tauraft.records import dataclass
from tauraft.types import Revision
from tauraft_primitives.kv.messages import Entry


@dataclass(frozen=True, slots=True)
class Put:
    """``entry`` was written. ``previous``: the entry that it replaced, if there was one."""

    key: str
    revision: Revision
    entry: Entry
    previous: Entry | None


@dataclass(frozen=True, slots=True)
class Delete:
    """The key was deleted, or the lease to which it was attached was revoked."""

    key: str
    revision: Revision
    previous: Entry


@dataclass(frozen=True, slots=True)
class Expire:
    """The key expired: its ttl has run out, or the lease or session to which it was attached has ended."""

    key: str
    revision: Revision
    previous: Entry


@dataclass(frozen=True, slots=True)
class Resync:
    """Some events were missed. Forget all entries you had: ``entries`` are those that exist at ``revision``; later
    events follow.
    """

    revision: Revision
    entries: tuple[Entry, ...]


Event: TypeAlias = Put | Delete | Expire | Resync
