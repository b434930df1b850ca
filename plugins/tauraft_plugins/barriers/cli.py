"""`tauraft barrier open|close|wait|count-down|info|abort|reset|watch`: gates, latches, double and cyclic barriers."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from tauraft.cli import (
    Line,
    Output,
    Target,
    pass_client,
    pass_target,
    require_leader_option,
    row_lines,
    since_option,
    to_json,
    watch_table,
)

if TYPE_CHECKING:
    from tauraft import Client

KINDS = ("gate", "latch", "double", "cyclic")


@click.group()
def barrier() -> None:
    """Use gates, latches, double barriers and cyclic barriers."""


@barrier.command("open")
@click.argument("name")
@pass_client
def open_(client: Client, name: str) -> Output:
    """Open the gate NAME, which releases everybody who is waiting at it."""
    client.gate(name).open()
    return {"name": name, "is_open": True}, f"{name} is open"


@barrier.command()
@click.argument("name")
@pass_client
def close(client: Client, name: str) -> Output:
    """Close the gate NAME, so that new arrivals wait."""
    client.gate(name).close()
    return {"name": name, "is_open": False}, f"{name} is closed"


@barrier.command()
@click.argument("name")
@pass_target
def wait(target: Target, name: str) -> None:
    """Wait until the gate NAME is open. Exits with 124 if --timeout expires first."""
    with target.client(waits=True) as client:
        client.gate(name).wait(target.wait_timeout)
    target.show({"name": name, "is_open": True}, f"{name} is open")


@barrier.command("count-down")
@click.argument("name")
@click.argument("count", type=int)
@click.option("--by", default=1, help="How much to count down; 1 by default.")
@pass_client
def count_down(client: Client, name: str, count: int, by: int) -> Output:
    """Count down the latch NAME, and print the remaining count. A new latch starts at COUNT."""
    left = client.latch(name, count).count_down(by)
    return {"name": name, "left": left}, str(left)


@barrier.command()
@click.argument("name")
@pass_client
def info(client: Client, name: str) -> Output:
    """Show the gate, the latch and the barriers named NAME, and who is waiting."""
    from tauraft_primitives.barriers.messages import AskCyclic, AskDouble, AskLatch

    gate = client.gate(name).info()
    latch, double, cyclic = (
        client.query(AskLatch(name)),
        client.query(AskDouble(name)),
        client.query(AskCyclic(name)),
    )
    lines = [f"gate {name} is {'open' if gate.is_open else 'closed'}{_waiting(gate.waiters)}"]
    if latch is not None:
        lines.append(f"latch {name} has {latch.left} of {latch.count} left{_waiting(latch.waiters)}")
    for kind, found in (("double barrier", double), ("cyclic barrier", cyclic)):
        if found is not None:
            state = "is broken" if found.broken else f"has {found.arrived} of {found.parties} parties"
            lines.append(f"{kind} {name} {state}, round {found.generation}")
    told = {"gate": to_json(gate), "latch": to_json(latch), "double": to_json(double), "cyclic": to_json(cyclic)}
    return {"name": name, **told}, "\n".join(lines)


@barrier.command()
@click.argument("name")
@pass_client
def abort(client: Client, name: str) -> Output:
    """Break the cyclic barrier NAME for all parties until it is reset. Exits with 1 if it does not exist."""
    from tauraft_primitives.barriers.messages import Abort, AskCyclic

    found = client.query(AskCyclic(name))
    if found is not None:
        client.submit(Abort(name, found.parties))
    return (
        {"name": name, "aborted": found is not None},
        f"{name} is broken" if found else f"{name} does not exist",
        int(found is None),
    )


@barrier.command()
@click.argument("name")
@click.option("--latch", is_flag=True, help="Reset the latch NAME instead of the cyclic barrier.")
@pass_client
def reset(client: Client, name: str, latch: bool) -> Output:
    """Reset the cyclic barrier or latch NAME, and notify its waiters. Exits with 1 if it does not exist."""
    from tauraft_primitives.barriers.messages import AskCyclic, Reset, ResetLatch

    if latch:
        was_there = client.submit(ResetLatch(name))
    else:
        was_there = client.query(AskCyclic(name)) is not None
        client.submit(Reset(name))
    return (
        {"name": name, "reset": was_there},
        f"{name} was reset" if was_there else f"{name} does not exist",
        int(not was_there),
    )


@barrier.command()
@click.argument("name")
@click.option("--kind", type=click.Choice(KINDS), default="cyclic", help="The kind of barrier; cyclic by default.")
@since_option
@require_leader_option
@pass_target
def watch(target: Target, name: str, kind: str, since: int | None, require_leader: bool) -> None:
    """Print the state of the barrier NAME and each change to it, until interrupted.

    With --json, each line is one object. The watch survives reconnects. To resume it in another run, pass the last
    revision printed to --since.
    """
    from tauraft.fsm import TableName
    from tauraft_primitives.barriers import messages

    tables: dict[str, TableName[str, Any]] = {
        "gate": messages.OPEN_GATES,
        "latch": messages.LATCH_ROWS,
        "double": messages.DOUBLE_ROWS,
        "cyclic": messages.CYCLIC_ROWS,
    }

    def line_of(revision: int, row: Any) -> Line:
        state = {"is_open": row is not None} if kind == "gate" else {"barrier": to_json(row)}
        line = {"name": name, "kind": kind, "revision": revision, **state}
        return line, f"{revision} {kind} {name}: {_row_in_words(kind, row)}"

    watch_table(target, tables[kind], row_lines(line_of), since=since, require_leader=require_leader, key=name)


def _row_in_words(kind: str, row: Any) -> str:
    if kind == "gate":
        return "closed" if row is None else "open"
    if row is None:
        return "not in use"
    if kind == "latch":
        return f"{row.left} of {row.count} left"
    if row.is_broken:
        return f"broken by {row.broken_by}" if row.broken_by is not None else "broken"
    inside = (
        f", {row.inside} in, {row.leaving} leaving" if kind == "double" else ", running the action" if row.actor else ""
    )
    return f"{row.arrived} of {row.parties} waiting{inside}, round {row.generation}"


def _waiting(waiters: tuple[Any, ...]) -> str:
    return f"; {len(waiters)} waiting: {', '.join(map(str, waiters[:5]))}" if waiters else ""
