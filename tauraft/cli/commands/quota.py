"""`tauraft quota`, `set-quota` and `evict-history`: show what uses the space in the state, limit it, and free some."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import click

from tauraft.cli import Output, Target, format_table, pass_client, pass_target, to_json
from tauraft.util.user_input import clean, format_size, whole

if TYPE_CHECKING:
    from tauraft import Client
    from tauraft.types import Quota


@click.command()
@pass_client(stale=True)
def quota(client: Client) -> Output:
    """Show the size of the state, its quota, and the tables that use the space."""
    found = client.quota()
    rows = [(one.fsm, one.table, one.rows, format_size(one.size_bytes)) for one in found.tables]
    return to_json(found), "\n".join([*_summary(found), "", format_table(("plugin", "table", "rows", "size"), rows)])


@click.command("set-quota")
@click.argument("size")
@pass_target
def set_quota(target: Target, size: str) -> None:
    """Limit how much data the cluster may store.

    SIZE is a size such as 512MiB, `none` for no limit, or `auto`. The automatic quota is up to a quarter of the memory
    of the member that has the least. If the quota is below the current size, only history is deleted, and commands that
    add data are refused.
    """
    wanted = _parsed(size)
    with target.client() as client:
        found = client.set_quota(wanted)
    target.show(to_json(found), "\n".join(_summary(found)))


@click.command("evict-history")
@pass_client
def evict_history(client: Client) -> Output:
    """Delete the records that plugins keep only for convenience, such as finished queue items and cron runs.

    The cluster does this by itself when it needs the space. Dead letters and ids within their `dedupe_for` period stay.
    """
    found = client.evict_history()
    return to_json(found), "\n".join(_summary(found))


def _parsed(size: str) -> int | Literal["auto"] | None:
    word = clean(size).lower()
    if word in ("auto", "none"):
        return "auto" if word == "auto" else None
    try:
        # A number without a unit is refused. If "512" was meant as 512 MiB, a quota of 512 bytes would stop all writes.
        if word.endswith("ib") and (size_bytes := whole(size)):
            return size_bytes
    except ValueError:
        pass
    raise click.BadParameter(
        f"expected `auto`, `none`, or a whole number above 0 with the unit KiB, MiB or GiB, got {size!r}",
        param_hint="SIZE",
    )


def _summary(found: Quota) -> list[str]:
    limit_bytes, capacity_bytes = found.quota_bytes, found.capacity_bytes
    lines = [f"used      {format_size(found.used_bytes)}"]
    if limit_bytes is None:
        lines.append("quota     none")
    else:
        lines[0] += f" ({100 * found.used_bytes // limit_bytes} % of the quota)"
        lines.append(f"quota     {format_size(limit_bytes)}{' (automatic)' if found.is_automatic else ''}")
        lines.append(f"reserve   {format_size(found.reserve_bytes)} more for locks and claims")
    if capacity_bytes is not None:
        lines.append(f"capacity  {format_size(capacity_bytes)} on the member with the least memory")
    if limit_bytes is not None and found.used_bytes >= limit_bytes:
        lines.append("warning   the quota is used up, so commands that add data are refused")
    if capacity_bytes is not None and (limit_bytes is None or limit_bytes > capacity_bytes):
        lines.append("warning   the state may grow beyond that capacity, and members may then run out of memory")
    return lines
