"""The messages of groups. ``attempt`` is the number of one join, by which a membership is given back whose caller was interrupted."""

from __future__ import annotations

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
MAX_LISTED_BYTES: Final = 1 << 20  # of metadata, in one answer


Metadata: TypeAlias = Annotated[bytes, partial(check_value, most=MAX_METADATA_BYTES)]


@dataclass(frozen=True, slots=True)
class GroupMember:
    """A member of a group. ``token``: fences what it does as a member."""

    id: str
    owner: Owner
    metadata: bytes
    since: datetime
    token: int


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A group. ``members``: sorted by id."""

    name: str
    members: tuple[GroupMember, ...]


@dataclass(frozen=True, slots=True)
class Joined:
    id: str
    token: int


@dataclass(frozen=True, slots=True)
class Join(Checked, Command[Joined], fsm=GROUPS):
    """``id`` None: the cluster makes one. Refuses (``MemberExists``) if another member of the group has it.

    ``instead_of``: the token of an earlier membership of the same process. If it is still there, it ends in this entry.
    """

    group: Name
    id: Name | None = None
    metadata: Metadata = b""
    who: Owner = NOBODY
    attempt: int = 0
    instead_of: int = 0


@dataclass(frozen=True, slots=True)
class LeaveGroup(Command[None], fsm=GROUPS):
    """Refuses with ``NotHolder`` unless ``token`` is that member's."""

    group: str
    id: str
    token: int


@dataclass(frozen=True, slots=True)
class UpdateMember(Checked, Command[None], fsm=GROUPS):
    """Other metadata. Refuses with ``NotHolder``."""

    group: str
    id: str
    token: int
    metadata: Metadata


@dataclass(frozen=True, slots=True)
class GiveBackMember(Command[None], fsm=GROUPS):
    """Ends the membership that this attempt of the session has, if any."""

    group: str
    attempt: int


@dataclass(frozen=True, slots=True)
class MembersPage:
    """``after``: ask again from there; None: that was all."""

    members: tuple[GroupMember, ...]
    after: str | None


@dataclass(frozen=True, slots=True)
class ListMembers(Query[MembersPage], fsm=GROUPS):
    """Members after the id ``after``, in the order of their ids; fewer than ``limit`` where their metadata is large."""

    group: str
    after: str = ""
    limit: int = MAX_LISTED


@dataclass(frozen=True, slots=True)
class IsMember(Query[bool], fsm=GROUPS):
    group: str
    id: str
    token: int


# ---- the rows of the members there are, for those who watch them ----


@dataclass(frozen=True, slots=True)
class MemberRow:
    """``since_ns``: of the wall clock."""

    token: int
    owner: Owner
    metadata: bytes
    since_ns: int
    attempt: int

    def member(self, id_: str) -> GroupMember:
        """For callers."""
        return GroupMember(id_, self.owner, self.metadata, instant(self.since_ns), self.token)


MEMBERS: Final = TableName(GROUPS, "members", tuple[str, str], MemberRow)


def members_of(group: str) -> tuple[tuple[str, str], tuple[str, str]]:
    """(low, high): the bounds of a watch on ``MEMBERS`` for one group."""
    return (group, ""), (group + "\0", "")
