"""Tests the start of a node whose saved digests are damaged, or whose plugin was activated despite a flaw."""

from enum import Enum

import pytest

import tauraft
from tauraft.fsm import FSM, Command, Table, applies
from tauraft.node.evidence_file import FILE
from tauraft.server.state_machine import registry
from tests.fsm.plugins_of import NAME, message, plugin_of

Add = message("Add", Command[int], ("amount", int))


def tally():
    class Tally(FSM, name=NAME):
        total: Table[None, int]

        @applies(Add)
        def add(self, command, context):
            self.total[None] = self.total.get(None, 0) + command.amount
            return self.total[None]

    return Tally


@pytest.fixture
def run(tmp_path):
    def run(fsm, command):
        """Start a node, and return the command's answer and the node's warnings about the plugin."""
        options = {"data_dir": str(tmp_path / "data"), "preset": "local", "force_bootstrap": True, "discovery": []}
        with tauraft.Cluster("/raft/edited", plugins=[fsm], **options) as cluster:
            return cluster.submit(command), [text for text in cluster.status().warnings if NAME in text]

    return run


@pytest.mark.slow
@pytest.mark.usefixtures("before_effects")
def test_a_damaged_file_of_digests_is_ignored(run, tmp_path):
    run(tally(), Add(1))
    (file,) = tmp_path.rglob(FILE)
    file.write_bytes(file.read_bytes()[:-9])
    assert run(tally(), Add(1)) == (2, [])


@pytest.mark.slow
def test_a_flawed_plugin_that_is_already_active_gets_a_warning_and_goes_on(run, monkeypatch):
    plugin = plugin_of(Enum("Colour", {"RED": "red"}) | str)
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(registry, "flaws_of", lambda fsm: [])
        run(plugin.Things, plugin.Put("a"))
    answer, (warning,) = run(plugin.Things, plugin.Put("b"))
    assert answer == "b" and "is ambiguous" in warning
