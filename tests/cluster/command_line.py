"""Runs the command line against a node's data directory, and parses its output."""

from __future__ import annotations

import json
from typing import Any

from tests.cluster.harness import Processes

NAMESPACE = "/raft/test"


def tauraft(processes: Processes, *arguments: str, directory: str) -> Any:
    """Run a command with ``--json``, and return its parsed output, or the error message if it fails."""
    done = processes.tauraft(directory, *arguments)
    if done.returncode:
        return json.loads(done.stderr.splitlines()[-1])["error"]["message"]
    return json.loads(done.stdout)
