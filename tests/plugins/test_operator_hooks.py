"""Plugins add commands, doctor checks, console pages and plots, and a plugin that fails affects no other."""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any

import pytest

import tauraft
from tauraft import hookimpl
from tauraft.cli import to_json
from tauraft.cli.commands import doctor
from tauraft.console import ConsolePage
from tauraft.console.contributions import pages_of, plotted_metrics_of
from tauraft.console.numbers import MOST_SERIES, Numbers
from tauraft.testing import MemoryCluster
from tauraft_primitives.locks.messages import Acquire, Break, Release

Install = Callable[[str, str], None]
Shell = Callable[..., tuple[int, str, str]]

IMPORTS = "import click, tauraft\nfrom tauraft import Finding, hookimpl\nfrom tauraft.cli import *\n"
SHOP = f"""{IMPORTS}
@click.command()
@click.argument("name")
@pass_client
def seats(client, name):
    "Count the seats."
    if name == "unknown":
        raise tauraft.Refused("no-such-show", "there is no such show")
    if name == "forgetful":
        return None
    left = client.counter(name).get()
    return {{"left": left}}, format_table(["show", "left"], [(name, left)]), int(left == 0)

@click.command()
@pass_target
def options(target):
    target.show({{"target": target}}, "")

@click.command()
def connect():
    tauraft.Client("/raft/nobody").start(timeout=0.3)

@hookimpl
def tauraft_cli(group):
    group.add_command(seats)
    group.add_command(connect)
    group.add_lazy_command("options", "acme_shop:options", "Print the options.")
    group.add_lazy_command("explain seat", "acme_shop:seats", "Explain a seat.")
    group.add_lazy_command("lost", "acme_no_such_module:lost", "Cannot be imported.")

@hookimpl
def tauraft_doctor(client):
    if client.counter("overbooked").get():
        yield Finding(True, "a show is overbooked", "refund a seat")
"""


def hook(signature: str, body: str) -> str:
    return f"{IMPORTS}@hookimpl\ndef {signature}:\n    {body}\n"


@pytest.fixture
def cluster(connect_commands_to: Callable[[MemoryCluster], None], monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(doctor, "AGAIN_S", 0)
    with MemoryCluster() as made:
        connect_commands_to(made)
        yield made


# ---- commands ----


def test_a_command_gets_a_client_and_prints_text_or_json(cluster: Any, installed: Install, shell: Shell) -> None:
    installed("acme_shop", SHOP)
    cluster.counter("hamlet").add(7)
    code, table, _ = shell("seats", "hamlet")
    assert code == 0
    assert [cell.strip() for cell in table.splitlines()[3].split("│")[1:3]] == ["hamlet", "7"]
    assert shell("--json", "seats", "hamlet") == shell("seats", "hamlet", "--json") == (0, '{"left": 7}\n', "")
    assert shell("--json", "explain", "seat", "lear") == (1, '{"left": 0}\n', "")


def test_a_command_gets_the_global_options_from_before_and_after_its_name(installed: Install, shell: Shell) -> None:
    installed("acme_shop", SHOP)
    _, out, _ = shell("-n", "/raft/a", "--timeout", "1.5m", "options", "-n", "/raft/b", "--json")
    target = json.loads(out)["target"]
    assert (target["namespace"], target["wait_timeout"]) == ("/raft/b", 90)


def test_a_commands_error_is_reported_like_any_other(cluster: Any, installed: Install, shell: Shell) -> None:
    installed("acme_shop", SHOP)
    assert shell("seats", "unknown") == (1, "", "tauraft: there is no such show\n")
    assert json.loads(shell("seats", "unknown", "--json")[2])["error"]["code"] == "no-such-show"
    error = json.loads(shell("seats", "forgetful", "--json")[2])["error"]
    assert "must return (dict, text)" in error["message"] and error["outcome"] == "unknown"


def test_a_command_with_its_own_client_says_what_it_waits_for(
    installed: Install, shell: Shell, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    installed("acme_shop", SHOP)
    monkeypatch.setenv("TAURAFT_STATE_DIR", str(tmp_path))
    monkeypatch.setattr("tauraft.facade.caller_core.START_REMINDER_S", 0.02)
    with monkeypatch.context() as patch:
        patch.setattr(logging.getLogger(), "handlers", [])  # no logging is configured, as in a real `tauraft` process
        assert "tauraft: /raft/nobody is waiting" in shell("connect")[2]
        # The client that tauraft creates prints no reminder: it has a timeout, and with --json, programs expect exactly
        # one object on stderr.
        code, _, said = shell("-n", "/raft/nobody", "--timeout", "0.3", "--json", "seats", "hamlet")
    assert (code, json.loads(said)["error"]["code"]) == (3, "no-leader")


BROKEN_COMMANDS = {
    "import": "import nothing_of_that_name",
    "exit at import": "raise SystemExit(7)",
    "failing dir": "def __dir__(): 1 / 0",
    "unknown hook": hook("tauraft_clii()", "pass"),
    "unknown argument": hook("tauraft_cli(parser)", "pass"),
    "exception": hook("tauraft_cli(group)", "group.add_command(click.Command('seats')); 1 / 0"),
    "no command": hook("tauraft_cli(group)", "group.add_command(print, 'x')"),
    "no target": hook("tauraft_cli(group)", "group.add_lazy_command('x', 'module.x', '')"),
    "foreign group": hook("tauraft_cli(group)", "group.add_lazy_command('lock x', 'a:b', '')"),
    "built-in name": hook("tauraft_cli(group)", "group.add_command(click.Command('status'))"),
    "bundled name": hook("tauraft_cli(group)", "group.add_command(click.Command('counter'))"),
}


@pytest.mark.slow
@pytest.mark.parametrize("text", BROKEN_COMMANDS.values(), ids=BROKEN_COMMANDS)
def test_a_broken_plugin_does_not_affect_the_commands_of_others(
    text: str, cluster: Any, installed: Install, shell: Shell
) -> None:
    installed("acme_broken", text)
    installed("acme_shop", SHOP)
    assert shell("counter", "add", "hamlet") == (0, "1\n", "")
    assert shell("seats", "hamlet", "--json") == (0, '{"left": 1}\n', "")
    code, listed, _ = shell("--help")
    assert code == 0
    assert all(
        words in listed for words in ("Count the seats.", "Print the options.", "Add to a counter", "acme_broken")
    )
    code, _, said = shell("unknown")
    assert code != 0 and "acme_broken" in said


def test_a_duplicate_command_belongs_to_the_alphabetically_first_plugin(installed: Install, shell: Shell) -> None:
    installed("acme_shop", SHOP)
    installed("acme_theatre", hook("tauraft_cli(group)", "group.add_command(click.Command('seats'))"))
    assert "Count the seats." in shell("seats", "--help")[1]
    assert "which belongs to the plugin 'acme_shop'" in shell("unknown")[2]


def test_a_command_that_cannot_be_imported_names_its_plugin(installed: Install, shell: Shell) -> None:
    installed("acme_shop", SHOP)
    code, _, said = shell("lost")
    assert code == 4
    assert "'acme_shop'" in said and "acme_no_such_module" in said


def test_without_autoload_only_the_bundled_commands_and_checks_remain(
    cluster: Any, installed: Install, shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed("acme_shop", SHOP)
    cluster.schedules.put("nightly", "0 3 * * *")
    monkeypatch.setenv("TAURAFT_PLUGIN_AUTOLOAD", "0")
    assert shell("explain", "lock", "x")[1].startswith("x is free")
    assert "no process runs these cron jobs: nightly" in shell("doctor")[1]
    assert "No such command" in shell("seats", "hamlet")[2]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "unwanted"),
    [
        ("root.get_command(None, 'status')", ["tauraft_plugins", "tauraft.hookspecs.plugin_finder"]),
        ("root.get_command(None, 'lock')", ["pluggy", "importlib.metadata", "tauraft_plugins.locks.fsm", "acme_shop"]),
    ],
)
def test_a_command_imports_no_more_than_it_needs(
    code: str, unwanted: list[str], installed: Install, tmp_path: Path
) -> None:
    installed("acme_shop", SHOP)
    assert not modules_after(f"from tauraft.cli.main import root; {code}", tmp_path) & set(unwanted)


@pytest.mark.slow
def test_a_node_imports_no_commands_pages_or_checks(tmp_path: Path) -> None:
    """The code imports a plugin before pluggy, to check that the plugin's hooks are still marked as implementations."""
    code = (
        "import tauraft_plugins.kv as kv, tauraft.hookspecs.plugin_finder as finder; "
        "assert kv.KeyValue in finder.find_plugins().fsms"
    )
    loaded = modules_after(code, tmp_path)
    assert not loaded & {"click", "tauraft.cli", "tauraft.console"}


def modules_after(code: str, directory: Path) -> set[str]:
    script = f"{code}; import sys; print(*sys.modules)"
    return set(subprocess.check_output([sys.executable, "-c", script], cwd=directory, text=True).split())


def test_everyday_types_become_json() -> None:
    class Colour(Enum):
        RED = "red"

    @dataclass
    class Order:
        colour: Colour
        price: Decimal
        seats: frozenset[str]

    assert to_json(Order(Colour.RED, Decimal("1.50"), frozenset("ba"))) == {
        "colour": "red",
        "price": "1.50",
        "seats": ["a", "b"],
    }


# ---- doctor ----


def findings(shell: Shell) -> list[str]:
    return [one["text"] for one in json.loads(shell("doctor", "--json")[1])["findings"]]


def test_an_urgent_finding_of_a_plugin_comes_first_and_sets_the_exit_code(
    cluster: Any, installed: Install, shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    installed("acme_shop", SHOP)
    monkeypatch.setattr(cluster, "examine", lambda: tauraft.Examination((), (tauraft.Finding(False, "slow disk", ""),)))
    assert shell("doctor")[0] == 0
    cluster.counter("overbooked").add()
    assert shell("doctor")[0] == 1
    assert findings(shell) == ["a show is overbooked", "slow disk"]


BROKEN_CHECKS = {
    "import": "import nothing_of_that_name",
    "exception": hook("tauraft_doctor()", "1 / 0"),
    "exception in a generator": hook("tauraft_doctor()", "yield 1 / 0"),
    "refusal": hook("tauraft_doctor(client)", "client.browse('no_such_table')"),
    "no findings": hook("tauraft_doctor()", "return ['all is wrong']"),
    "no list": hook("tauraft_doctor()", "return Finding(True, 'x', '')"),
    "coroutine": f"{IMPORTS}@hookimpl\nasync def tauraft_doctor(): pass",
}


@pytest.mark.slow
@pytest.mark.parametrize("text", BROKEN_CHECKS.values(), ids=BROKEN_CHECKS)
def test_a_broken_check_is_a_finding_and_the_others_run(
    text: str, cluster: Any, installed: Install, shell: Shell
) -> None:
    installed("acme_broken", text)
    installed("acme_shop", SHOP)
    cluster.counter("overbooked").add()
    found = findings(shell)
    assert "a show is overbooked" in found
    assert sum("the plugin 'acme_broken'" in text for text in found) == 1


def test_a_broken_lock_is_a_finding_until_its_holder_releases_it(cluster: Any, shell: Shell) -> None:
    token = cluster.submit(Acquire("nightly")).token
    healthy = findings(shell)
    cluster.submit(Break("nightly", "it hangs"))
    (added,) = set(findings(shell)) - set(healthy)
    assert added.startswith("the lock 'nightly' was broken")
    cluster.submit(Release("nightly", token))
    assert findings(shell) == healthy


# ---- the console ----


async def show(view: Any) -> list[Any]:
    return []


class Contributes:
    def __init__(self, pages: Callable[[], Any], metrics: Callable[[], Any]) -> None:
        self._pages, self._metrics = pages, metrics

    @hookimpl
    def tauraft_console_pages(self) -> Any:
        return self._pages()

    @hookimpl
    def tauraft_plotted_metrics(self) -> Any:
        return self._metrics()


HEALTHY = Contributes(lambda: [ConsolePage("acme.shop", "Shop", show)], lambda: ["acme_seats"])


@pytest.mark.parametrize(
    "pages",
    [
        lambda: 1 / 0,
        lambda: ["no page"],
        lambda: [ConsolePage("acme.broken", None, show)],  # type: ignore[arg-type]
        lambda: [ConsolePage("locks", "Mine", show)],
        lambda: [ConsolePage("enter", "Mine", show)],
    ],
)
def test_a_broken_plugin_does_not_affect_the_pages_of_others(pages: Callable[[], Any]) -> None:
    errors: list[tauraft.TauraftError] = []
    assert pages_of([Contributes(pages, list), HEALTHY], errors.append) == pages_of([HEALTHY], errors.append)
    assert ["Contributes" in str(error) for error in errors] == [True]


@pytest.mark.parametrize("metrics", [lambda: 1 / 0, lambda: "acme_one_name", lambda: [["acme_nested"]]])
def test_a_broken_plugin_does_not_affect_the_plots_of_others(metrics: Callable[[], Any]) -> None:
    errors: list[tauraft.TauraftError] = []
    names = plotted_metrics_of([Contributes(list, metrics), HEALTHY], errors.append)
    assert names == ["tauraft_locks_held", "tauraft_queue_items", "tauraft_queue_oldest_seconds", "acme_seats"]
    assert len(errors) == 1


def test_only_named_metrics_are_kept_and_one_cannot_crowd_out_another() -> None:
    numbers = Numbers()
    numbers.keep(["acme_many", "acme_seats"])
    many = [tauraft.Sample("acme_many", "gauge", 1, (("id", str(n)),)) for n in range(MOST_SERIES + 1)]
    numbers.take([*many, tauraft.Sample("acme_seats", "gauge", 7), tauraft.Sample("acme_other", "gauge", 1)], 0)
    assert len(numbers.of("acme_many", "id")) == MOST_SERIES
    assert [value for _, value in numbers.of("acme_seats")["acme_seats"]] == [7]
    assert not numbers.of("acme_other")
