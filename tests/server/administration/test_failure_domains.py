"""Tests the reports on failure domains. For example, members that share a disk fail together (SAFETY 8)."""

from __future__ import annotations

import pytest

from tauraft.server.administration import report
from tauraft.server.replica.roster import Whereabouts
from tests.server.replica.cluster import Cluster


@pytest.mark.parametrize(
    ("disks", "said"),
    [
        ("xyz", None),
        ("xxy", "2 of 3 voters store their data on one disk; if that disk fails, data is lost"),
        ("xxx", "3 of 3 voters store their data on one disk; if that disk fails, data is lost"),
    ],
)
def test_every_replica_warns_if_a_majority_shares_one_disk(disks: str, said: str | None) -> None:
    cluster = Cluster("abc").start()
    for letter, disk in zip("abc", disks, strict=True):
        cluster[letter].roster.whereabouts = Whereabouts((), letter, f"machine of {disk}", disk)
    cluster.elect("a")
    cluster.tick(30)
    for letter in "abc":
        lines = [line for line in report.warnings(cluster[letter]) if "one disk" in line]
        assert lines == ([] if said is None else [said])
    assert report.status(cluster["b"])["disks"] == len(set(disks))


def test_equal_device_numbers_on_different_hosts_count_as_different_disks() -> None:
    cluster = Cluster("abc").start()
    for letter in "abc":
        cluster[letter].roster.whereabouts = Whereabouts((), letter, f"machine {letter}", "2049")
    cluster.elect("a")
    cluster.tick(30)
    assert report.status(cluster["a"])["disks"] == report.status(cluster["a"])["hosts"] == 3
    assert not [line for line in report.warnings(cluster["a"]) if "one disk" in line]


@pytest.mark.parametrize(("machine", "is_said"), [("one machine", False), ("another machine", True)])
def test_a_loopback_only_node_warns_if_members_run_on_other_hosts(machine: str, is_said: bool) -> None:
    """The node was configured to `listen` only on the loopback interface."""
    cluster = Cluster("abc").start()
    for letter in "bc":
        cluster[letter].roster.whereabouts = Whereabouts(("/ip4/10.0.0.6/tcp/4001",), letter, machine, letter)
    cluster["a"].roster.whereabouts = Whereabouts(("/ip4/127.0.0.1/tcp/36807",), "a", "one machine", "a")
    cluster.elect("a")
    cluster.tick(30)
    said = [
        letter
        for letter in "abc"
        if any("listens only on loopback" in line for line in report.warnings(cluster[letter]))
    ]
    assert said == ["a"] * is_said
