"""`tauraft status`, `members`, `sql`, and commands for operators."""

from __future__ import annotations

import base64
import dataclasses
import sys
from collections.abc import Mapping
from datetime import datetime
from functools import partial
from typing import Any

import click

from tauraft.cli.files import written
from tauraft.cli.main import Client, Output, Target, asking, targeted
from tauraft.facade.status import status_of


def plain(value: Any) -> Any:
    """A data class of tauraft, or an SQL value, in types that JSON has."""
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: plain(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return base64.b64encode(value).decode()
    if isinstance(value, (list, tuple)):
        return [plain(item) for item in value]
    if isinstance(value, Mapping):
        return {str(plain(key)): plain(item) for key, item in value.items()}
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    from decimal import Decimal

    return f"{value:f}" if isinstance(value, Decimal) else str(value)


def shown_bytes(value: bytes, name: str = "value") -> dict[str, str | None]:
    """Bytes for JSON: as text, or None if they are not UTF-8, and in base64."""
    try:
        text: str | None = value.decode()
    except UnicodeDecodeError:
        text = None
    return {name: text, f"{name}_base64": base64.b64encode(value).decode()}


@click.command()
@targeted
def status(target: Target) -> None:
    """What the node knows of its cluster."""
    if (told := target.ask_node("status")) is not None:
        found = status_of(told)
    else:
        with target.client(stale=True) as client:
            found = client.status()
    theirs = ", ".join(f"{name} {version}" for name, version in found.plugins_of_others.items())
    lines = [
        f"{found.namespace}  cluster {found.cluster_id[:12]}  term {found.term}",
        f"leader    {f'{found.leader.host}  ...{found.leader.peer_id[-6:]}' if found.leader else 'none'}",
        f"this node {found.state}  {found.peer_id}",
        f"members   {len(found.members)} on {found.hosts} host(s), {found.disks} disk(s)",
        f"commit    {found.commit_index}  applied {found.applied_index}  revision {found.revision}  level {found.level}",
        *([f"plugins   {theirs}"] if theirs else []),
        *(f"warning   {warning}" for warning in found.warnings),
    ]
    target.show(plain(found), "\n".join(lines))


@click.command()
@partial(asking, stale=True)
def metrics(client: Client) -> Output:
    """What the node measures, in Prometheus' text format."""
    from tauraft.http.answers import exposition

    found = client.metrics()
    told = [plain(sample) | {"labels": dict(sample.labels)} for sample in found]
    return {"metrics": told}, exposition(found).rstrip()


@click.command()
@partial(asking, stale=True)
def members(client: Client) -> Output:
    """Who belongs to the cluster."""
    found = client.members()
    width = max((len(member.host) for member in found), default=0)
    label_width = max((len(member.label) for member in found), default=0)
    lines = [
        f"{'*' if member.is_leader else ' '} {member.host:{width}}  {member.label:{label_width}}{'  ' * bool(label_width)}...{member.peer_id[-6:]}  {member.role:7}  "
        f"{' '.join(address.partition('/p2p/')[0] for address in member.addresses)}"
        for member in found
    ]
    return {"members": [plain(member) for member in found]}, "\n".join(lines)


@click.command("remove-member")
@click.argument("peer_id")
@asking
def remove_member(client: Client, peer_id: str) -> Output:
    """Take a member out of the cluster: a host that is gone for good. PEER_ID as `members` has it, or its end."""
    from tauraft.errors import Refused

    meant = [member.peer_id for member in client.members() if member.peer_id.endswith(peer_id)]
    if len(meant) != 1:
        why = f"{len(meant) or 'no'} members have a peer id that ends in {peer_id!r}; nothing was done"
        raise Refused("no-such-member", why)
    client.remove_server(meant[0])
    return {"removed": meant[0]}, f"{meant[0]} is no member any more"


@click.command("transfer-leadership")
@click.argument("peer_id", required=False)
@asking
def transfer_leadership(client: Client, peer_id: str | None) -> Output:
    """Have another member lead: PEER_ID, or whoever is most up to date."""
    client.transfer_leadership(peer_id)
    return {"transferred": True}, "another member leads"


@click.command("resume-plugin")
@click.argument("name")
@asking
def resume_plugin(client: Client, name: str) -> Output:
    """Let a suspended plugin run again, as it is."""
    client.resume_plugin(name)
    return {"resumed": name}, f"{name} runs again"


@click.command("retire-plugin")
@click.argument("name")
@click.option("--backup", "file", metavar="FILE", help="Write a backup there first.")
@click.option("--no-backup", is_flag=True, help="There is one already, or none is needed.")
@asking
def retire_plugin(client: Client, name: str, file: str | None, no_backup: bool) -> Output:
    """Drop a plugin that is not needed any more, with all its data, so that members can start without it.

    Where no member starts for want of the plugin: `tauraft recover --without NAME`.
    """
    if (file is None) is not no_backup:
        raise click.UsageError(f"the data of {name} will be gone; nothing was done: give --backup FILE, or --no-backup")
    if file is not None:
        with written(file) as out:
            out.writelines(client.backup())
    away = client.retire_plugin(name)
    lines = [f"{name} and its data are gone from the cluster; uninstall it when you like"]
    lines += [f"{host} does not answer: start it once more with {name}, or `tauraft set-aside` there" for host in away]
    return {"retired": name, "backup": file, "away": away}, "\n".join(lines)


@click.command()
@asking
def snapshot(client: Client) -> Output:
    """Have the node write a snapshot now; prints the index it reaches."""
    index = client.snapshot()
    return {"index": index}, str(index)


@click.command()
@click.argument("query")
@targeted
def sql(target: Target, query: str) -> None:
    """Run QUERY on the cluster's state and history, and print its rows."""
    with target.client() as client:
        rows = client.sql(query)
    if target.as_json:
        target.show(
            {"columns": list(rows.columns), "rows": [plain(row) for row in rows], "applied_index": rows.applied_index},
            "",
        )
        return
    from rich.console import Console
    from rich.table import Column, Table

    table = Table(*(Column(name, overflow="fold") for name in rows.columns))
    for row in rows:
        table.add_row(*(str(plain(cell)) for cell in row))
    Console(markup=False, emoji=False, width=None if sys.stdout.isatty() else sys.maxsize).print(table, crop=False)
