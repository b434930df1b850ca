"""The ``tauraft election`` commands, which show elections and run a program as the leader."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from tauraft.cli import (
    Line,
    Listing,
    Output,
    Reader,
    Seconds,
    Target,
    bytes_to_json,
    how_long_since,
    paginated_reader,
    pass_client,
    pass_target,
    require_leader_option,
    row_lines,
    run_while_held,
    since_option,
    to_json,
    watch_table,
)

if TYPE_CHECKING:
    from tauraft import Client, ElectionInfo, Leader


@click.group()
def election() -> None:
    """Show who leads, or run a command as the leader."""


@election.command(context_settings={"ignore_unknown_options": False})
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@click.option("--value", default="", help="A value that others can read while this process leads.")
@click.option("--priority", default=0, help="Candidates with a higher priority are elected first.")
@click.option(
    "--min-tenure",
    type=Seconds(0),
    default=0.0,
    help="Seconds after this process is elected during which no successor is elected.",
)
@click.option("--grace", type=Seconds(0), default=5.0, help="Seconds from SIGTERM to SIGKILL; 5 by default.")
@pass_target
def run(
    target: Target, name: str, command: tuple[str, ...], value: str, priority: int, min_tenure: float, grace: float
) -> int:
    """Campaign in the election NAME, and run COMMAND once elected.

    Put `--` before COMMAND, so that its options are not taken for those of tauraft.

    As with `lock run`, the command gets the fencing token in TAURAFT_TOKEN, and its exit code is passed on. If
    leadership is lost, all of the command's processes are terminated, and the exit code is 125. --timeout limits the
    wait to be elected; the exit code is 124 if it expires.
    """
    from tauraft.handle import Supervisor

    Supervisor.check_platform("`tauraft election run`")
    with target.client(waits=True) as client:
        standing = client.election(name, min_tenure=min_tenure)
        term = standing.campaign(value, priority=priority, timeout=target.wait_timeout)
        return run_while_held(term, command, what=f"the leadership of {name!r}", grace_s=grace)


@election.command()
@click.argument("name")
@pass_target
def info(target: Target, name: str) -> int:
    """Show the leader and the candidates of the election NAME. Exits with 1 if there is no leader."""
    from tauraft.fsm.checks import check_name
    from tauraft_primitives.elections.messages import AskElection

    with target.reader() as reader:
        found = reader.query(AskElection(check_name(name), with_delays=True))
    target.show(shown(found), in_words(found))
    return int(found.leader is None)


@election.command("end-delay")
@click.argument("name")
@pass_client
def end_delay(client: Client, name: str) -> Output:
    """Let the election NAME go on before its last leader's min_tenure has passed. Exits with 1 if it is not delayed."""
    from tauraft_primitives.elections.messages import EndDelay

    was_delayed = client.submit(EndDelay(name))
    text = f"the delay of {name} is over" if was_delayed else f"{name} is not delayed"
    return {"name": name, "was_delayed": was_delayed}, text, int(not was_delayed)


@election.command("list")
@paginated_reader
def list_(reader: Reader) -> Listing[ElectionInfo]:
    """List the elections that have a leader."""
    from tauraft_primitives.elections.messages import ListElections

    def fetch(after: str, most: int) -> tuple[Sequence[ElectionInfo], str | None]:
        page = reader.query(ListElections(after, most))
        return page.elections, page.after

    return Listing("elections", fetch, shown, in_words, "no election has a leader")


@election.command()
@click.argument("name")
@since_option
@require_leader_option
@pass_target
def watch(target: Target, name: str, since: int | None, require_leader: bool) -> None:
    """Print the leader of the election NAME and each change of leader, until interrupted.

    With --json, each line is one object. The watch survives reconnects. To resume it in another run, pass the last
    revision printed to --since.
    """
    from tauraft.types import instant
    from tauraft_primitives.elections.messages import TERMS, Leader, TermRow

    def line_of(revision: int, term: TermRow | None) -> Line:
        leader = None if term is None else Leader(term.owner, term.value, term.token, instant(term.since_ns))
        words = "nobody leads" if leader is None else f"{leader.owner} leads"
        more = "" if leader is None else f"{_value(leader)}, token {leader.token}"
        line = {"name": name, "revision": revision, "leader": leader_shown(leader)}
        return line, f"{revision} {words} {name}{more}"

    watch_table(target, TERMS, row_lines(line_of), since=since, require_leader=require_leader, key=name)


def shown(info: ElectionInfo) -> dict[str, Any]:
    delay = {} if info.delayed_until is None else {"delayed_until": to_json(info.delayed_until)}
    return {"name": info.name, "leader": leader_shown(info.leader), "candidates": to_json(info.candidates), **delay}


def leader_shown(leader: Leader | None) -> dict[str, Any] | None:
    return None if leader is None else {**to_json(leader), **bytes_to_json(leader.value)}


def in_words(info: ElectionInfo) -> str:
    standing = f"; {len(info.candidates)} waiting" if info.candidates else ""
    if info.delayed_until is not None:
        until = f"{info.delayed_until:%Y-%m-%d %H:%M:%S} UTC"
        return f"nobody leads {info.name} until {until}, when the last leader's min_tenure has passed{standing}"
    if info.leader is None:
        return f"nobody leads {info.name}{standing}"
    leader = info.leader
    since = how_long_since(leader.since)
    return f"{leader.owner} leads {info.name} for {since}{_value(leader)}, token {leader.token}{standing}"


def _value(leader: Leader) -> str:
    return f" ({leader.value.decode(errors='replace')!r})" if leader.value else ""
