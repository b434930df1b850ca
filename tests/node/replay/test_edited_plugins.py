"""Tests the startup warnings about a plugin that was edited after a crash, or that was activated despite a flaw."""

from enum import Enum
from pathlib import Path

import pytest

import tauraft
from tauraft.fsm import FSM, Command, Table, applies
from tauraft.node.evidence_file import FILE
from tauraft.server.state_machine import registry
from tests.fsm.plugins_of import NAME, message, plugin_of
from tests.node.crashes import without_closing_snapshots

Add = message("Add", Command[int], ("amount", int))


def tally(factor):
    class Tally(FSM, name=NAME):
        total: Table[None, int]

        @applies(Add)
        def add(self, command, context):
            self.total[None] = self.total.get(None, 0) + factor * command.amount
            return self.total[None]

    return Tally


@pytest.fixture
def run(tmp_path):
    def run(fsm, command):
        """Start a node, and return the command's answer and the node's warnings about the plugin."""
        options = {"data_dir": str(tmp_path / "data"), "preset": "local", "force_bootstrap": True, "discovery": []}
        with tauraft.Cluster("/raft/edited", plugins=[fsm], **options) as cluster:
            return cluster.submit(command), [text for text in cluster.status().warnings if NAME in text]

    with without_closing_snapshots():
        yield run


@pytest.mark.slow
def test_an_edited_handler_is_reported_and_restoring_it_restores_the_rows(run):
    assert run(tally(1), Add(1)) == (1, [])
    assert run(tally(1), Add(1)) == (2, [])
    total, (warning,) = run(tally(10), Add(0))
    assert total == 20 and "edited without a new version" in warning
    assert run(tally(1), Add(0))[0] == 2


@pytest.mark.slow
def test_a_damaged_file_of_digests_is_ignored(run, tmp_path):
    run(tally(1), Add(1))
    (file,) = tmp_path.rglob(FILE)
    file.write_bytes(file.read_bytes()[:-9])
    assert run(tally(1), Add(1)) == (2, [])


@pytest.mark.slow
def test_a_flawed_plugin_that_is_already_active_gets_a_warning_and_goes_on(run, monkeypatch):
    plugin = plugin_of(Enum("Colour", {"RED": "red"}) | str)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(registry, "flaws_of", lambda fsm: [])
        run(plugin.Things, plugin.Put("a"))
    answer, (warning,) = run(plugin.Things, plugin.Put("b"))
    assert answer == "b" and "is ambiguous" in warning


@pytest.mark.slow
def test_an_edited_handler_is_reported_at_each_start_until_it_is_restored(run):
    run(tally(1), Add(1))
    assert [len(run(tally(10), Add(0))[1]) for _ in range(2)] == [1, 1]
    assert run(tally(1), Add(0)) == (1, [])


@pytest.mark.slow
def test_deleting_the_file_that_the_warning_names_accepts_an_edited_handler(run):
    run(tally(1), Add(1))
    _, (warning,) = run(tally(10), Add(0))
    Path(warning.rpartition("delete ")[2]).unlink()
    assert run(tally(10), Add(0)) == (10, [])
