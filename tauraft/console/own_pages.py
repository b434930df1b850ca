"""The console's built-in pages: the cluster overview, the table browser and the SQL page."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Sequence
from contextlib import suppress
from datetime import datetime
from typing import Final

from tauraft.console.blocks import (
    Badge,
    Block,
    Cell,
    Facts,
    FoldedGrid,
    Form,
    Grid,
    Heading,
    Later,
    Link,
    Note,
    Plot,
    Search,
    Tone,
)
from tauraft.console.page import Change, ConsolePage, View
from tauraft.console.quota_blocks import quota_blocks
from tauraft.errors import TauraftError, Unavailable
from tauraft.types import Examination, Member, Status, TableInfo

MOST_SQL_ROWS: Final = 500
# What the home page counts for the application: the label, the page with the details, and the tables with one row each.
_COUNTED: Final = (
    ("locks held", "locks", ("tauraft_locks_holds",)),
    ("queues", "queues", ("tauraft_queues_queues",)),
    ("cron jobs", "cron", ("tauraft_cron_jobs", "tauraft_cron_schedules")),
    ("elections", "elections", ("tauraft_elections_terms",)),
    ("group members", "groups", ("tauraft_groups_members",)),
    ("keys", "kv", ("tauraft_kv_kv",)),
)
_STATE_MACHINE_COLUMNS: Final = ("state machine", "version")


# ---- the cluster ----


async def show_cluster(view: View) -> Sequence[Block]:
    if view.at is not None:
        counts = await _counts(view)
        return [
            Heading("Your application"),
            Facts(counts) if counts else Note("There were no locks, queues, jobs, elections, groups or keys."),
            Note("The history does not record the members, their health or the size of the state."),
        ]
    if view.part == "health":
        return await _health(view)
    status: Status = await view.reach("status")
    values = {sample.name: sample.value for sample in await view.reach("metrics")}
    tolerated = int(values.get("tauraft_failures_tolerated", 0))
    leader, voters = status.leader, sum(member.role == "voter" for member in status.members)
    own_names = status.plugins_of_others.keys()
    counts, links = [], {}
    with suppress(TauraftError):  # the rest of the page must work while the node is suspended or is loading a snapshot
        counts = await _counts(view)
        links = {table.fsm: Link(table.fsm, "tables", {"name": table.fsm}) for table in await view.tables()}
    machines = sorted(status.plugins.items())
    own = [(links.get(name, name), version) for name, version in machines if name in own_names]
    bundled = [(links.get(name, name), version) for name, version in machines if name not in own_names]
    return [
        *(Note(warning, "warning") for warning in status.warnings),
        *([Heading("Your application")] if counts or own else []),
        *([Facts(counts)] if counts else []),
        *([Grid(_STATE_MACHINE_COLUMNS, own)] if own else []),
        Heading("Members"),
        Facts(
            [
                ("leader", Badge("none", "bad") if leader is None else name_of(leader)),
                ("failure tolerance", f"{tolerated} of {_counted(voters, 'voter')}"),
                ("voters are on", f"{_counted(status.hosts, 'host')}, {_counted(status.disks, 'disk')}"),
                ("sessions", int(values.get("tauraft_sessions", 0))),
                ("revision", status.revision),
                ("this node", f"{status.state}, {status.peer_id[-6:]}"),
                ("cluster", status.cluster_id[:12]),
            ]
        ),
        Grid(
            ("host", "member", "role", "health", "lag, bytes", "lag, s", "addresses", ""),
            [
                (
                    " ".join(filter(None, (member.host, member.label))),
                    f"...{member.peer_id[-6:]}",
                    Badge("leader", "good") if member.is_leader else member.role,
                    Badge(member.health, _tone_of(member)),
                    *((None, None) if member.health == "unknown" else (member.lag_bytes, _rounded(member.lag_s, 3))),
                    " ".join(address.partition("/p2p/")[0] for address in member.addresses),
                    ""
                    if member.is_leader or member.role != "voter"
                    else Form("lead", "Transfer leadership", hidden={"peer_id": member.peer_id}),
                )
                for member in status.members
            ],
        ),
        Plot("Changes per second", view.numbers.rate("tauraft_revision", "revisions")),
        Later("Health", "health"),
        *quota_blocks(await view.reach("quota"), own_names, links),
        FoldedGrid(_STATE_MACHINE_COLUMNS, bundled, title=f"Bundled state machines ({len(bundled)})"),
    ]


async def _counts(view: View) -> list[tuple[str, Cell]]:
    """Count the application's locks, queues and so on, and leave out the kinds that it does not use."""
    existing = {table.name for table in await view.tables()}
    names = [name for _, _, tables in _COUNTED for name in tables if name in existing]
    rows = dict(zip(names, await view.count(*names), strict=True))
    counts = [(label, page, sum(rows.get(name, 0) for name in tables)) for label, page, tables in _COUNTED]
    return [(label, Link(f"{count:,}", page)) for label, page, count in counts if count]


def name_of(member: Member) -> str:
    """Return a display name such as "web-1 on host2".

    It includes the host, because many members may have the same label.
    """
    return " on ".join(filter(None, (member.label, member.host))) or f"...{member.peer_id[-6:]}"


def _tone_of(member: Member) -> Tone:
    if member.health == "healthy":
        return "good"
    return "warning" if member.health in ("catching-up", "slow", "unknown") else "bad"


async def have_lead(change: Change) -> str:
    peer_id = change.form["peer_id"]
    await change.reach("transfer_leadership", peer_id)
    return f"Leadership was transferred to ...{peer_id[-6:]}."


async def _health(view: View) -> Sequence[Block]:
    found: Examination = await view.reach("examine")
    told = set((await view.reach("status")).warnings)  # already shown at the top of the page
    news = [one for one in found.findings if one.advice or one.text not in told]
    return [
        *(Note(one.text, "bad" if one.is_urgent else "warning", one.advice) for one in news),
        *([] if found.findings else [Note("No problems found.", "good")]),
        Grid(
            ("member", "reachable", "tauraft", "Python", "fsync, ms", "free disk, GiB", "clock offset, s"),
            [
                (
                    member.name,
                    Badge(member.error or "yes", "bad" if member.error else "good"),
                    member.release,
                    member.python,
                    _rounded(member.sync_ms, 2),
                    None if member.free_bytes is None else member.free_bytes >> 30,
                    _rounded(member.clock_off_s, 3),
                )
                for member in found.members
            ],
        ),
    ]


def _rounded(measured: float | None, digits: int) -> float | None:
    return None if measured is None else round(measured, digits) or 0  # avoids "-0"


def _counted(count: int, what: str) -> str:
    return f"{count} {what}{'' if count == 1 else 's'}"


# ---- tables ----


async def show_tables(view: View) -> Sequence[Block]:
    """Show the rows of the table that ``view.name`` names.

    If it names a state machine, list that state machine's tables and timers instead. If it is empty, list all tables.
    """
    tables = await view.tables()
    table = next((one for one in tables if one.name == view.name), None)
    if view.part == "timers":
        return await _timers(view)
    if table is None:
        shown = [one for one in tables if view.name in ("", one.fsm)]
        listed: list[Sequence[Cell]] = [
            (Link(one.name, "tables", {"name": one.name}), one.fsm, ", ".join(dict(one.columns)), one.rows)
            for one in shown
        ]
        part = slice(None if view.at is None else -1)  # it would take seconds to count all tables in the past
        return [
            Grid(
                ("table", "state machine", "columns", "rows")[part],
                [row[part] for row in listed],
                empty=f"There is no table {view.name!r}, and no state machine of that name has tables.",
            ),
            *([Later("Pending timers", "timers")] if view.name and view.at is None else []),
        ]
    columns = [name for name, _ in table.columns]
    is_text = dict(table.columns).get("key", dict(table.columns).get("key_0")) == "VARCHAR"
    if view.part == "history":
        return await _history(view, table)
    rows = await view.rows(table.name, prefix=view.search if is_text else "")
    return [
        Facts([("state machine", table.fsm), ("rows", (await view.count(table.name))[0])]),
        *([Search("Key begins with")] if is_text else []),
        Grid(columns, [[row[name] for name in columns] for row in rows], more=rows.more),
        Later("Latest changes", "history"),
    ]


async def _timers(view: View) -> Sequence[Block]:
    rows = await view.rows("timers", under=[view.name])
    columns = ("key", "command", "state", "due_at")
    return [Grid(columns, [[row[name] for name in columns] for row in rows], more=rows.more, empty="No timer is set.")]


async def _history(view: View, table: TableInfo) -> Sequence[Block]:
    found, note = await view.history(table.name, "key, value")
    blobs = {name for name, kind in table.columns if kind == "BLOB"}
    changes = [(*rest, "removed" if row is None else _readable_row(row, blobs)) for *rest, row in found]
    return [note, Grid(("revision", "at", "command", "sender", "key", "new row"), changes)]


def _readable_row(row: str, blobs: set[str]) -> str:
    """Rewrite a row of the history, which is JSON, so that text in the columns ``blobs`` appears as text."""
    if not blobs or "\\" not in row:
        return row
    value = json.loads(row)
    if isinstance(value, dict):
        value = {name: _readable_blob(field) if name in blobs else field for name, field in value.items()}
    elif "value" in blobs:
        value = _readable_blob(value)
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _readable_blob(field: object) -> object:
    """Decode the history's two forms of bytes (see ``tauraft.server.sql.json_text``), unless the bytes are not UTF-8."""
    if isinstance(field, str):
        with suppress(ValueError):
            if field.startswith(r"\b64:"):
                return b64decode(field.removeprefix(r"\b64:")).decode()
            return field.encode("ascii").decode("unicode_escape").encode("latin-1").decode()
    return field


# ---- SQL ----


async def show_sql(view: View) -> Sequence[Block]:
    query = view.parameters.get("query", "")
    blocks: list[Block] = [Search("Query", "query", is_long=True)]
    if not query:
        return [
            *blocks,
            Note(
                "Enter one SELECT in DuckDB's dialect. The page Tables lists the views, and `history` has all changes."
            ),
        ]
    try:
        rows = await view.sql(query)
    except TauraftError as error:  # keep the query on the page so that it can be corrected
        advice = "If the query is slow, simplify it, or run it with `tauraft sql --timeout`."
        return [*blocks, Note(str(error), "bad", advice if type(error) is Unavailable else "")]
    plot = _plotted(rows.columns, rows.rows)
    more = len(rows) - MOST_SQL_ROWS
    return [
        *blocks,
        *([] if plot is None else [plot]),
        Grid(rows.columns, rows.rows[:MOST_SQL_ROWS], empty="No rows."),
        *([Note(f"{more} more rows are not shown: add a LIMIT, or use `tauraft sql`.")] if more > 0 else []),
    ]


def _plotted(columns: Sequence[str], rows: Sequence[Sequence[object]]) -> Plot | None:
    """Plot a query's numeric columns against its first column, if that holds times with a zone. Otherwise return None."""
    if len(rows) < 2 or not all(isinstance(row[0], datetime) and row[0].tzinfo for row in rows):
        return None
    ordered = sorted(rows, key=lambda row: row[0])  # type: ignore[arg-type,return-value]
    lines = {
        name: [(row[0], float(row[place])) for row in ordered]  # type: ignore[arg-type]
        for place, name in enumerate(columns)
        if place and all(isinstance(row[place], int | float) for row in ordered)
    }
    return Plot("Over time", lines) if lines else None  # type: ignore[arg-type]


OVERVIEW: Final = ConsolePage("cluster", "Cluster", show_cluster, {"lead": have_lead})
TABLES: Final = ConsolePage("tables", "Tables", show_tables)
SQL: Final = ConsolePage("sql", "SQL", show_sql, follows=False)
