"""A leader sends new entries at once to enough followers for a majority, and delays them for the other followers."""

from __future__ import annotations

import pytest

from tauraft.core.roles.leader import MAX_WITHHELD_BYTES
from tests.core.network import Network, member


def after_a_write(names: str = "abc", prompt: str = "", learners: str = "") -> Network:
    """Return a cluster in which a has committed a write, and the followers have replied in alphabetical order."""
    network = Network(names, learners=learners)
    network.elect("a").withhold_from_all_but(frozenset(prompt))
    network["a"].propose(b"first")
    network.settle()
    return network


def receivers(network: Network) -> str:
    network.delivered.clear()
    network.settle()
    return "".join(sorted({message.to.peer_id for message in network.delivered} - {"a"}))


@pytest.mark.parametrize(
    ("names", "learners", "needed"), [("ab", "", "b"), ("abc", "", "b"), ("abcde", "", "bc"), ("abc", "d", "b")]
)
def test_writes_and_reads_are_sent_only_to_a_majority(names, learners, needed):
    network = after_a_write(names, learners=learners)
    index, _ = network["a"].propose(b"second")
    assert receivers(network) == needed
    network["a"].read_index(1)
    assert receivers(network) == needed
    assert [read.index for read in network.replicas["a"].reads] == [index]


@pytest.mark.parametrize("occasion", ["send_withheld", "tick"])
def test_withheld_entries_are_sent_by_send_withheld_or_a_tick(occasion):
    network = after_a_write()
    for data in (b"second", b"third"):
        network["a"].propose(data)
        network.settle()
    assert network["a"].withholds(with_commit=False)
    getattr(network["a"], occasion)()
    network.settle()
    assert network["c"].commit == network["a"].last_index
    assert not network["a"].withholds(with_commit=False)


def test_a_spare_member_replaces_a_follower_that_does_not_acknowledge_writes():
    network = after_a_write()
    network.isolate("b")
    index, _ = network["a"].propose(b"second")
    network.settle()
    assert network["a"].commit < index
    network["a"].send_withheld()
    network.settle()
    index, _ = network["a"].propose(b"third")
    network.settle()
    assert network["a"].commit == index


def test_a_spare_member_replaces_a_follower_that_does_not_confirm_reads():
    network = after_a_write()
    network.isolate("b")
    network["a"].read_index(1)
    network.settle()
    assert not network.replicas["a"].reads and network["a"].withholds(with_commit=False)
    network["a"].send_withheld()
    network.settle()
    network["a"].read_index(2)
    network.settle()
    assert [read.context for read in network.replicas["a"].reads] == [1, 2]
    assert not network["a"].withholds(with_commit=False)


def test_entries_are_not_withheld_from_a_member_with_waiting_callers():
    network = after_a_write(prompt="c")
    index, _ = network["a"].propose(b"second")
    network.settle()
    assert network["c"].commit == index


def test_a_large_entry_is_sent_to_all_followers():
    network = after_a_write()
    network["a"].propose(bytes(MAX_WITHHELD_BYTES + 1))
    assert receivers(network) == "bc"


def test_a_read_on_a_spare_member_brings_it_up_to_the_read_index():
    network = after_a_write()
    for context in (1, 2):
        index, _ = network["a"].propose(b"more")
        network.settle()
        network["c"].read_index(context)
        network.settle()
        assert network.replicas["c"].reads[-1].index == network["c"].commit == index


def test_leadership_is_handed_to_a_spare_member_at_once():
    network = after_a_write()
    network["a"].propose(b"second")
    network.settle()
    network["a"].transfer(member("c"))
    network.settle()
    assert network.leaders() == ["c"]
