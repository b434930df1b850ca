"""The commands, queries and results of groups.

``attempt`` is a number that identifies one ``Join``, so that the membership can be undone if the caller is interrupted.
"""

from __future__ import annotations

import dataclasses
from datetime import datetime
from functools import partial
from typing import Annotated, Final, TypeAlias

from tauraft.fsm import Command, Query, TableName
from tauraft.fsm.checks import Checked, Name, check_value
from tauraft.records import dataclass
from tauraft.types import NOBODY, Owner, instant

GROUPS: Final = "tauraft.groups"
MAX_METADATA_BYTES: Final = 64 << 10
MAX_LISTED: Final = 1_000
MAX_LISTED_BYTES: Final = 1 << 20  # the total size of the metadata in one page


Metadata: TypeAlias = Annotated[bytes, partial(check_value, most=MAX_METADATA_BYTES)]


@dataclasses.dataclass(frozen=True, slots=True)
class GroupMember:
    """A member of a group. ``token`` is the fencing token of its membership."""

    id: str
    owner: Owner
    metadata: bytes
    since: datetime
    token: int


@dataclasses.dataclass(frozen=True, slots=True)
class GroupInfo:
    """A group and its ``members``, sorted by id."""

    name: str
    members: tuple[GroupMember, ...]


@dataclass(frozen=True, slots=True)
class Joined:
    id: str
    token: int


@dataclass(frozen=True, slots=True)
class Join(Checked, Command[Joined], fsm=GROUPS, touches="group"):
    """Join a group. If ``id`` is None, the cluster generates one. Raises ``MemberExists`` if the id is taken.

    ``instead_of`` is the token of an earlier membership of the same process. If that membership still exists, this
    command replaces it atomically.
    """

    group: Name
    id: Name | None = None
    metadata: Metadata = b""
    who: Owner = NOBODY
    attempt: int = 0
    instead_of: int = 0


@dataclass(frozen=True, slots=True)
class LeaveGroup(Command[None], fsm=GROUPS, touches="group"):
    """Leave a group. Raises ``NotHolder`` unless ``token`` is the member's current fencing token."""

    group: str
    id: str
    token: int


@dataclass(frozen=True, slots=True)
class UpdateMember(Checked, Command[None], fsm=GROUPS, touches="group"):
    """Replace a member's metadata. Raises ``NotHolder`` unless ``token`` is the member's current fencing token."""

    group: str
    id: str
    token: int
    metadata: Metadata


@dataclass(frozen=True, slots=True)
class GiveBackMember(Command[None], fsm=GROUPS, touches="group"):
    """Undo the ``Join`` that this session sent with the same ``attempt`` number, if that command succeeded."""

    group: str
    attempt: int


@dataclass(frozen=True, slots=True)
class MembersPage:
    """One page of members. Pass ``after`` to ``ListMembers`` to get the next page. It is None on the last page."""

    members: tuple[GroupMember, ...]
    after: str | None


@dataclass(frozen=True, slots=True)
class ListMembers(Query[MembersPage], fsm=GROUPS, touches="group"):
    """Return a page of a group's members, sorted by id and starting after ``after``.

    The page has fewer than ``limit`` entries if their metadata is large.
    """

    group: str
    after: str = ""
    limit: int = MAX_LISTED


@dataclass(frozen=True, slots=True)
class IsMember(Query[bool], fsm=GROUPS, touches="group"):
    group: str
    id: str
    token: int


# ---- table rows that clients can watch ----


@dataclass(frozen=True, slots=True)
class MemberRow:
    """The stored state of a group member. ``since_ns`` is the wall-clock time at which it joined."""

    token: int
    owner: Owner
    metadata: bytes
    since_ns: int
    attempt: int

    def member(self, id_: str) -> GroupMember:
        """Convert this row to the public ``GroupMember`` type."""
        return GroupMember(id_, self.owner, self.metadata, instant(self.since_ns), self.token)


MEMBERS: Final = TableName(GROUPS, "members", tuple[str, str], MemberRow, keyed_by_name=True)


def members_of(group: str) -> tuple[tuple[str, str], tuple[str, str]]:
    """Return the ``(low, high)`` bounds that limit a watch on ``MEMBERS`` to one group."""
    return (group, ""), (group + "\0", "")
