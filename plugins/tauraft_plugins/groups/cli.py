"""`tauraft group join|members|watch|partitions`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any

import click

from tauraft.cli import (
    Line,
    Listing,
    Output,
    Seconds,
    Target,
    bytes_to_json,
    paginated,
    pass_client,
    pass_target,
    run_while_held,
    since_option,
    state_line,
    to_json,
    watch_table,
)

if TYPE_CHECKING:
    from tauraft import Client, GroupMember
    from tauraft.handle import Frame, State
    from tauraft_primitives.groups.messages import MemberRow


@click.group()
def group() -> None:
    """See who is in a group, join one while a command runs, see who has which partition."""


@group.command(context_settings={"ignore_unknown_options": False})
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--id", "id_", default=None, help="The member's id; one is made by default.")
@click.option("--metadata", default="", help="Text that the others see.")
@click.option("--grace", type=Seconds(0), default=5.0, help="Seconds from SIGTERM to SIGKILL; 5 by default.")
@pass_target
def join(target: Target, name: str, command: tuple[str, ...], id_: str | None, metadata: str, grace: float) -> int:
    """Be a member of NAME while COMMAND runs; its exit code is passed on, 125 when the membership was lost.

    As `lock run`: the command gets TAURAFT_TOKEN, and is ended with all its processes when the membership is lost. While another
    member has --id, it waits: at most --timeout seconds.
    """
    with target.client(waits=True) as client:
        member = client.group(name).join(metadata, id=id_, timeout=target.wait_timeout)
        return run_while_held(member, command, what=f"the membership of {name!r}", grace_s=grace)


@group.command()
@click.argument("name")
@paginated
def members(client: Client, name: str) -> Listing[GroupMember]:
    """Who is in the group NAME, with their metadata."""
    from tauraft.handle import check_name
    from tauraft_primitives.groups.messages import ListMembers

    check_name(name)

    def fetch(after: str, most: int) -> tuple[Sequence[GroupMember], str | None]:
        page = client.query(ListMembers(name, after, most))
        return page.members, page.after

    return Listing("members", fetch, shown, in_words, f"nobody is in {name}", {"name": name})


@group.command()
@click.argument("name")
@since_option
@pass_target
def watch(target: Target, name: str, since: int | None) -> None:
    """Say who is in the group NAME, then who joined, left or said something else of itself, until interrupted.

    With --json one object a line: "event" is joined, left or updated, with the "member"; or state, with all "members", which
    comes first; or resync, the same where changes are gone already. Goes on through reconnects; to go on in another run, give
    --since the last revision printed.
    """
    from tauraft.handle import check_name
    from tauraft_primitives.groups.messages import MEMBERS, members_of

    low, high = members_of(check_name(name))
    watch_table(target, MEMBERS, MemberLines(name), since=since, low=low, high=high)


@group.command()
@click.argument("name")
@pass_client
def partitions(client: Client, name: str) -> Output:
    """Who has which partition of NAME, and which are to change hands. Exits with 1 when there is no worker."""
    found = client.partitioner(name, 1).info()
    lines = [f"{len(found.workers)} workers share {len(found.partitions)} partitions"]
    for part in found.partitions:
        holder = "nobody" if part.holder is None else f"{part.holder}, token {part.token}"
        lines.append(f"  {part.partition}: {holder}" + ("" if part.next is None else f", then {part.next}"))
    return to_json(found), "\n".join(lines), int(not found.workers)


class MemberLines:
    """The lines for a watch of a group."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __call__(
        self, frame: Frame[tuple[str, str], MemberRow] | State[tuple[str, str], MemberRow], is_resync: bool
    ) -> Iterator[Line]:
        from tauraft.handle import State

        if isinstance(frame, State):
            present = [row.member(id_) for (_, id_), row in frame.rows]
            members = {"members": [shown(member) for member in present]}
            yield state_line(self._name, frame.revision, is_resync, members, _listed(present))
            return
        for change in frame.changes:
            for event, row in _what_became(change.old, change.new):
                member = row.member(change.key[1])
                line = {"event": event, "name": self._name, "revision": frame.revision}
                said = f" ({member.metadata.decode(errors='replace')!r})" if member.metadata and event != "left" else ""
                words = f"{member.id} {event}: {member.owner}{said}, token {member.token}"
                yield line | {"member": shown(member)}, f"{frame.revision} {self._name}: {words}"


def _what_became(old: MemberRow | None, new: MemberRow | None) -> list[tuple[str, MemberRow]]:
    if old is not None and new is not None and old.token == new.token:
        return [("updated", new)] if old != new else []
    # A transaction may end a member and start another one with the same id, in one revision.
    both = [("left", old), ("joined", new)]
    return [(event, row) for event, row in both if row is not None]


def shown(member: GroupMember) -> dict[str, Any]:
    return {**to_json(member), **bytes_to_json(member.metadata, "metadata")}


def in_words(member: GroupMember) -> str:
    from tauraft.handle import how_long_since

    said = f" ({member.metadata.decode(errors='replace')!r})" if member.metadata else ""
    return f"{member.id}: {member.owner} for {how_long_since(member.since)}{said}, token {member.token}"


def _listed(members: Sequence[GroupMember]) -> str:
    return ", ".join(member.id for member in members) or "nobody"
