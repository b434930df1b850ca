# Generated from tauraft_primitives.groups.handle by `python -m tauraft.util.twin`; change that file, not this one.
"""The handles for group membership: ``Group`` and ``Membership``.

A membership is a hold (``tauraft.holds``) and lasts as long as the session. If the session is lost, the member rejoins
automatically in the next session.

The sync version, ``_blocking.py``, is generated from the async version.
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_left
from collections.abc import Iterator
from datetime import timedelta
from typing import Final

from tauraft import errors
from tauraft.fsm.checks import check_value
from tauraft.handle import (
    MAX_TIMEOUT_S,
    Holder,
    Open,
    Opening,
    Watch,
    Frame,
    State,
    as_bytes,
    check_name,
    check_patience,
    how_long_since,
)
from tauraft.holds.blocking import ELECTION_S, REMIND_AFTER_S, Hold, next_attempt, wait_for
from tauraft.types import Bytes
from tauraft_primitives._pacing import paced
from tauraft_primitives.groups.messages import (
    MAX_METADATA_BYTES,
    MEMBERS,
    GiveBackMember,
    GroupInfo,
    GroupMember,
    IsMember,
    Join,
    Joined,
    LeaveGroup,
    ListMembers,
    MemberRow,
    UpdateMember,
    members_of,
)

# Long waits for all kinds of holds are reported under this name.
logger: Final = logging.getLogger("tauraft.locks")  # noqa: TID251 - never used on the engine's thread


class Membership(Hold):
    """This process's membership of a group. Used with ``with``, it leaves the group when the block exits.

    If the session is lost, the rest of the group sees this member leave, ``lost`` is set, and ``check`` raises. As soon
    as there is a new session, the member rejoins automatically with the same id and metadata, and gets a new ``token``
    and a new ``lost`` signal.

    If another member has taken the id in the meantime, this process logs the conflict instead of rejoining.
    """

    _guards_block = False  # the block goes on with the next token
    _guards_rows = False

    def __init__(self, holder: Holder, group: str, joined: Joined, metadata: bytes, started: float) -> None:
        self.id, self.metadata = joined.id, metadata
        super().__init__(
            holder,
            "membership of",
            group,
            joined.token,
            holder.tenure(ttl=None, started=started, renewal=None),
            release=LeaveGroup(group, joined.id, joined.token),
            holds=IsMember(group, joined.id, joined.token),
        )
        self._tenure.return_by(self._join_again, self._has_returned)

    def _join_again(self) -> Join:
        holder = self._holder
        return Join(self.name, self.id, self.metadata, holder.whoami(), next_attempt(), instead_of=self.token)

    def _has_returned(self, joined: Joined, started: float) -> None:
        """Switch to the new token after an automatic rejoin.

        This runs on the engine's thread and may race with ``leave``. This method stores the new token before it reads
        ``_is_released``, and ``leave`` sets ``_is_released`` before it reads the token. Whichever way they interleave,
        at least one of them releases the new membership.
        """
        holder = self._holder
        tenure = holder.tenure(ttl=None, started=started, renewal=None)
        release = LeaveGroup(self.name, self.id, joined.token)
        tenure.declare_end(release)
        self.token, self._tenure, self._release = joined.token, tenure, release
        self._holds = IsMember(self.name, self.id, joined.token)
        tenure.return_by(self._join_again, self._has_returned)
        if self._is_released:
            tenure.end()
            holder.submit_soon(release)

    def update(self, metadata: Bytes) -> None:
        """Replace this member's ``metadata``. Raises ``NotHolder`` if the membership has ended."""
        data = check_value(as_bytes(metadata, "metadata"), "metadata", MAX_METADATA_BYTES)
        if self._tenure.is_lost or self._is_released:
            raise errors.NotHolder(
                f"{self.id!r} is no longer a member of group {self.name!r}; its metadata was not updated"
            )
        self._holder.submit(UpdateMember(self.name, self.id, self.token, data))
        self.metadata = data

    def leave(self) -> None:
        """Leave the group. Raises ``NotHolder`` if the membership has already ended."""
        self.release()


class Group:
    """A named group of processes, which exists as soon as it has a member.

    Creating the handle does no I/O, and tasks and threads may share it.
    """

    def __init__(self, holder: Holder, name: str) -> None:
        self.name = check_name(name)
        self._holder = holder

    def join(
        self, metadata: Bytes = b"", *, id: str | None = None, timeout: float | timedelta | None = None
    ) -> Opening[Membership]:
        """Join the group, and return the membership.

        With ``with group.join(...)``, the membership ends when the block exits. Otherwise it lasts until
        ``leave``. A session may join more than once. If the cluster has no Raft leader when ``timeout`` expires, the
        call waits up to 3 s more before it raises ``Unavailable``.

        - ``metadata``: Data that the other members can read.
        - ``id``: The member's id, or None to generate one. If another member has this id, the call waits for it to
          leave. A process that has died remains a member until its session expires.
        - ``timeout``: How many seconds to wait for the id before raising ``MemberExists``. None waits forever.
        """
        data, wait_timeout = (
            check_value(as_bytes(metadata, "metadata"), "metadata", MAX_METADATA_BYTES),
            check_patience(timeout),
        )
        if id is not None:
            id = check_name(id, "id")
        return Open.of(self._join(data, id, wait_timeout))

    def members(self) -> tuple[GroupMember, ...]:
        """Return all members, sorted by id."""
        found: list[GroupMember] = []
        after: str | None = ""
        while after is not None:
            page = self._holder.query(ListMembers(self.name, after))
            found += page.members
            after = page.after
        return tuple(found)

    def info(self) -> GroupInfo:
        """Return the group's name and its members."""
        return GroupInfo(self.name, self.members())

    def watch(self) -> Watch[tuple[GroupMember, ...]]:
        """Return a watch that yields all members, sorted by id, at first and again after each change.

        The watch survives reconnects. Changes made at the same revision are reported together.

        One process can join a group under many ids. If its session ends, those members are removed up to 100 at a time,
        so the watch may report several changes.
        """
        low, high = members_of(self.name)
        return self._holder.watch(MEMBERS, low=low, high=high, with_state=True).map(_Present().told)

    @paced
    def _join(self, data: bytes, id_: str | None, wait_timeout: float | None = None) -> Membership:
        give_up = None if wait_timeout is None else self._holder.now() + wait_timeout
        while True:
            try:
                left = (
                    None if give_up is None else min(MAX_TIMEOUT_S, max(0.0, give_up - self._holder.now()) + ELECTION_S)
                )
                return self._join_now(data, id_, left)
            except errors.MemberExists:
                if wait_timeout == 0 or id_ is None or not self._is_free(id_, give_up):
                    raise

    def _join_now(self, data: bytes, id_: str | None, timeout: float | None) -> Membership:
        holder, attempt = self._holder, next_attempt()
        started = holder.now()

        def build(joined: Joined) -> Membership:
            return Membership(holder, self.name, joined, data, started)

        command = Join(self.name, id_, data, holder.whoami(), attempt)
        return wait_for(holder, command, timeout, GiveBackMember(self.name, attempt), build)

    def _is_free(self, id_: str, give_up: float | None) -> bool:
        """Wait until no member has this id, and return False if the deadline ``give_up`` passes first.

        A long wait logs a warning that names the process that has the id.
        """
        now = self._holder.now
        remind_at = now() + REMIND_AFTER_S
        low, high = (self.name, id_), (self.name, id_ + "\0")
        with self._holder.watch(MEMBERS, low=low, high=high, with_state=True).map(_Present().told) as there:
            members = there.next()
            while members:
                until = min(remind_at, math.inf if give_up is None else give_up)
                try:
                    members = there.next(None if until == math.inf else max(0.0, until - now()))
                except errors.WaitTimeout:
                    if give_up is not None and now() >= give_up:
                        return False
                    since = how_long_since(members[0].since)
                    logger.warning(
                        "still waiting to join %r as %r: %s has had that id for %s",
                        self.name,
                        id_,
                        members[0].owner,
                        since,
                    )
                    remind_at = math.inf
        return True


class _Present:
    """Maintains a sorted list of a group's members from the changes that a watch delivers.

    Each change costs one binary search, and each batch of changes one copy of the list.
    """

    def __init__(self) -> None:
        self._ids: list[str] = []  # sorted
        self._members: list[GroupMember] = []  # in the same order as ``_ids``

    def told(
        self, told: Frame[tuple[str, str], MemberRow] | State[tuple[str, str], MemberRow]
    ) -> Iterator[tuple[GroupMember, ...]]:
        if isinstance(told, State):
            present = sorted((key[1], row) for key, row in told.rows)
            self._ids = [id_ for id_, _ in present]
            self._members = [row.member(id_) for id_, row in present]
        else:
            for change in told.changes:
                self._note(change.key[1], change.new)
        yield tuple(self._members)

    def _note(self, id_: str, row: MemberRow | None) -> None:
        place = bisect_left(self._ids, id_)
        is_known = place < len(self._ids) and self._ids[place] == id_
        if row is None:
            del self._ids[place : place + is_known], self._members[place : place + is_known]
        elif is_known:
            self._members[place] = row.member(id_)
        else:
            self._ids.insert(place, id_)
            self._members.insert(place, row.member(id_))
