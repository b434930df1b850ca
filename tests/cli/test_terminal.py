"""Tests that stored control codes are escaped on a terminal, and nowhere else."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from itertools import islice

import click
import pytest

from tauraft.cli import Target, format_table, print_error, print_notice, watch_table
from tauraft.cli.commands.cluster import sql
from tauraft.testing import MemoryCluster
from tauraft_plugins.kv.cli import kv
from tauraft_plugins.queues.cli import queue
from tauraft_primitives.kv.messages import KEYS
from tests.cli.memory_cluster import cluster

__all__ = ["cluster"]

STORED = "\x1b[2J\x1b[31m\r\x07\x9bcafé"
ESCAPED = r"\x1b[2J\x1b[31m\r\x07\x9bcafé"


def printed(call: Callable[[], object], *, on_terminal: bool = True) -> str:
    class Stream(io.TextIOWrapper):
        def isatty(self) -> bool:
            return on_terminal

    written = io.BytesIO()
    stream = Stream(written, encoding="utf-8", newline="\n")
    with redirect_stdout(stream), redirect_stderr(stream):
        call()
    return written.getvalue().decode().removesuffix("\n")


def test_a_listing_escapes_stored_text(cluster: MemoryCluster) -> None:
    cluster.queue("builds").put("site")
    cluster.queue("builds").claim().bury(STORED)
    assert ESCAPED in printed(lambda: queue.main(["dead", "builds"], standalone_mode=False))


def test_a_value_is_escaped_only_as_text_on_a_terminal(cluster: MemoryCluster) -> None:
    cluster.kv.put("last", STORED)

    def get(*options: str) -> None:
        kv.main(["get", "last", *options], standalone_mode=False)

    assert printed(get) == ESCAPED
    assert printed(get, on_terminal=False) == STORED
    assert json.loads(printed(lambda: get("--json")))["value"] == STORED


def test_a_watch_escapes_its_lines(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tauraft.cli.watching.follow_watch", lambda watch, require_leader: islice(watch, 1))
    lines = [({"value": STORED}, STORED)]
    assert printed(lambda: watch_table(Target(), KEYS, lambda update, is_resync: lines, since=None)) == ESCAPED


def test_a_table_escapes_its_stored_cells(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setenv("TERM", "xterm")
    table = printed(lambda: Target().show({"rows": [STORED]}, format_table([STORED], [[STORED.encode()], ["plain"]])))
    assert table.count(ESCAPED) == 2


def test_the_table_of_a_sql_query_stays_aligned(cluster: MemoryCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "200")
    cluster.kv.put("last", STORED)
    table = printed(lambda: sql.main(["SELECT value FROM kv"], standalone_mode=False))
    assert ESCAPED in table
    assert len({len(line) for line in table.splitlines()}) == 1


def test_errors_and_notices_are_escaped() -> None:
    assert printed(lambda: print_error("refused", STORED, as_json=False)) == f"tauraft: {ESCAPED}"
    assert printed(lambda: print_notice("\x1b[2J")) == r"\x1b[2J"


def test_a_plugin_keeps_its_own_colours_and_layout() -> None:
    text = click.style("sold\tout\n", fg="red")
    assert printed(lambda: Target().show({"left": 0}, text)) == text
    assert printed(lambda: print_notice(text)) == text
    assert printed(lambda: Target().show({}, f"{text}\x1b[2J")) == rf"{text}\x1b[2J"
    red = click.style("sold out", fg="red")
    assert red in printed(lambda: Target().show({"left": 0}, format_table(["state"], [[red]])))


def test_windows_line_endings_are_kept() -> None:
    assert printed(lambda: Target().show({}, "a,b\r\n1,\r2")) == "a,b\r\n1,\\r2"


def test_binary_data_is_escaped() -> None:
    assert printed(lambda: Target().show({}, b"\x9b\xff\x1b[31m")) == r"\x9b\xff\x1b[31m"
