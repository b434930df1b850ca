"""Tests the diagnostics that a node collects for `tauraft doctor`."""

import errno
import os
from unittest.mock import Mock

import tauraft
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.node.facts import NodeFacts
from tauraft.node.plugins.plugin_code import PluginCode
from tauraft.server.state_machine import Registry


async def test_a_node_without_descriptors_still_reports_its_pid(tmp_path, monkeypatch):
    release = tauraft.__version__
    facts = NodeFacts(Mock(data_dir=str(tmp_path), is_in_memory=False), Mock())
    for opens_a_file in "importlib.metadata.version", "tempfile.TemporaryFile":
        monkeypatch.setattr(opens_a_file, Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    collected = await facts.collect([])
    assert (collected["pid_in_shortage"], collected["release"]) == (os.getpid(), release)


async def test_the_facts_have_a_fingerprint_that_changes_with_a_plugins_constant():
    async def plugin_code(fee):
        class Billing(FSM, name="acme.billing"):
            owed: Table[str, int]

            @applies
            def charge(self, context: Context, user: str) -> None:
                self.owed[user] = fee

        node = Mock(is_in_memory=True, plugin_code=PluginCode(Registry([Billing])))
        return (await NodeFacts(node, Mock()).collect([]))["plugin_code"]

    (usual,), (same,), (edited,) = [await plugin_code(fee) for fee in (30, 30, 35)]
    assert usual == same != edited
    assert usual[:3] == edited[:3] and usual[:2] == ("acme.billing", 1)
