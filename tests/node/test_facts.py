"""Tests the diagnostics that a node collects for `tauraft doctor`."""

import errno
import os
from unittest.mock import Mock

import tauraft
from tauraft.node.facts import NodeFacts


async def test_a_node_without_descriptors_still_reports_its_pid(tmp_path, monkeypatch):
    release = tauraft.__version__
    facts = NodeFacts(Mock(data_dir=str(tmp_path), is_in_memory=False), Mock())
    for opens_a_file in "importlib.metadata.version", "tempfile.TemporaryFile":
        monkeypatch.setattr(opens_a_file, Mock(side_effect=OSError(errno.EMFILE, "Too many open files")))
    collected = await facts.collect([])
    assert (collected["pid_in_shortage"], collected["release"]) == (os.getpid(), release)
