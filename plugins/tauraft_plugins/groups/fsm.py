"""The state machine for groups, which stores their members and each member's metadata.

A member is a row keyed by group and id, with a fencing token. It is removed when it leaves or its session ends. The
members of an ended session are removed together, in batches if there are many.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

from tauraft.errors import MemberExists, NotHolder
from tauraft.fsm import FSM, Context, Table, answers, applies, session_ended
from tauraft.fsm.holds import IssuesTokens, portion
from tauraft.fsm.wording import worded
from tauraft_primitives.groups.messages import (
    GROUPS,
    MAX_LISTED,
    MAX_LISTED_BYTES,
    GiveBackMember,
    GroupMember,
    IsMember,
    Join,
    Joined,
    LeaveGroup,
    ListMembers,
    MemberRow,
    MembersPage,
    UpdateMember,
)


class Groups(IssuesTokens, FSM, name=GROUPS, version=1):
    teardown: ClassVar[int] = 50
    sql_views: ClassVar[Mapping[str, str]] = {
        "group_members": "SELECT key_0 AS name, key_1 AS id, token, metadata FROM tauraft_groups_members"
    }
    members: Table[tuple[str, str], MemberRow]  # (group, id)
    by_session: Table[tuple[int, str, str], None]  # (session, group, id)
    tokens: Table[int, None]

    @applies(Join, uses_reserve=True)
    def join(self, command: Join, context: Context) -> Joined:
        assert context.session is not None
        token = context.new_revision()
        id_ = command.id
        if id_ is None:
            id_ = f"{context.session}-{token}"
        group = command.group
        known = self.members.get((group, id_))
        if known is not None and known.token == command.instead_of:
            self._drop(group, id_)
        elif known is not None:
            raise MemberExists(
                worded(
                    t"the group {group!r} already has a member with the id {id_!r}, which belongs to session "
                    t"{known.owner.session}"
                )
            )
        owner = replace(command.who, session=context.session)
        self.members[group, id_] = MemberRow(token, owner, command.metadata, context.wall_ns, command.attempt)
        self.by_session[context.session, group, id_] = None
        self.tokens[token] = None
        return Joined(id_, token)

    @applies(LeaveGroup, uses_reserve=True)
    def leave(self, command: LeaveGroup, context: Context) -> None:
        self._member(command.group, command.id, command.token, context)
        self._drop(command.group, command.id)

    @applies(UpdateMember, uses_reserve=True)
    def update(self, command: UpdateMember, context: Context) -> None:
        member = self._member(command.group, command.id, command.token, context)
        self.members[command.group, command.id] = replace(member, metadata=command.metadata)

    @applies(GiveBackMember, uses_reserve=True)
    def give_back(self, command: GiveBackMember, context: Context) -> None:
        session, group = context.session, command.group
        if session is None:
            return
        for _, _, id_ in [key for key, _ in self.by_session.under(session, group)]:
            if self.members[group, id_].attempt == command.attempt:
                self._drop(group, id_)

    @session_ended
    def drop_members(self, session: int, context: Context) -> bool:
        there, has_more = portion(self.by_session.under(session), context)
        for (_, group, id_), _ in there:
            self._drop(group, id_)
        return has_more

    # ---- queries ----

    def is_held(self, token: int) -> bool:
        """Return whether this fencing token belongs to a current member."""
        return token in self.tokens

    @answers(ListMembers)
    def list_members(self, query: ListMembers) -> MembersPage:
        found: list[GroupMember] = []
        size = 0
        low = query.group, query.after + "\0" if query.after else ""
        for (_, id_), row in self.members.range(low, (query.group + "\0", "")):
            size += len(row.metadata)
            if found and (size > MAX_LISTED_BYTES or len(found) >= min(query.limit, MAX_LISTED)):
                return MembersPage(tuple(found), found[-1].id)
            found.append(row.member(id_))
        return MembersPage(tuple(found), None)

    @answers(IsMember)
    def is_member(self, query: IsMember) -> bool:
        row = self.members.get((query.group, query.id))
        return row is not None and row.token == query.token

    # ---- helpers ----

    def _drop(self, group: str, id_: str) -> None:
        row = self.members.pop((group, id_))
        del self.by_session[row.owner.session, group, id_]
        del self.tokens[row.token]

    def _member(self, group: str, id_: str, token: int, context: Context) -> MemberRow:
        row = self.members.get((group, id_))
        if row is None or (row.token, row.owner.session) != (token, context.session):
            raise NotHolder(
                worded(
                    t"token {token} does not belong to the current member {id_!r} of the group {group!r}; nothing "
                    t"changed"
                )
            )
        return row
