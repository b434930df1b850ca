"""The events that ``kv.watch`` yields, one for each changed key, in revision order.

``revision`` is the revision of the command or transaction that made the change, and events with the same revision
arrive together. To resume a watch later, pass the last revision seen as ``since_revision``. An entry's ``expires_in``
is measured from the time of the event.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from tauraft.types import Revision
from tauraft_primitives.kv.messages import Entry


@dataclass(frozen=True, slots=True)
class Put:
    """A key was written. ``entry`` is its new entry, and ``previous`` is the one that it replaced, if any."""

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
    """The watch missed some events.

    Replace any cached state with ``entries``, which are the entries that exist at ``revision``. Later events follow as
    usual.
    """

    revision: Revision
    entries: tuple[Entry, ...]


Event: TypeAlias = Put | Delete | Expire | Resync
