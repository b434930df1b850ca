"""Tests that the command line shows and ends an election's wait for its last leader's ``min_tenure``."""

from __future__ import annotations

from click.testing import CliRunner

from tauraft.testing import MemoryCluster
from tauraft_plugins.elections.cli import election
from tests.cli.memory_cluster import cluster as cluster


def test_the_delay_of_an_election_is_shown_and_ended(cluster: MemoryCluster) -> None:
    standing = cluster.election("primary", min_tenure=600)
    standing.campaign()
    standing.resign()
    assert "min_tenure" in CliRunner().invoke(election, ["info", "primary"]).stdout
    assert "is over" in CliRunner().invoke(election, ["end-delay", "primary"]).stdout
    assert standing.info().delayed_until is None
