"""Tests the file in which a node keeps the evidence for its next replay."""

import pytest

from tauraft.node.evidence_file import EvidenceFile, SavedDigests, SavedEvidence
from tests.server.replica.cluster import CLUSTER_ID, Cluster

WRITTEN_BY_0_6_0 = bytes.fromhex(
    "93c41030313233343536373839616263646566029192aa61636d652e7365617473c418"
    "0000000000000000000000000000000000000000000001004a23ddaf"
)


@pytest.fixture
def node():
    """Return a node that has a few log entries, and the file of 0.6.0."""
    cluster = Cluster("A").start()
    cluster.tick(10)
    node = cluster.nodes["A"]
    node.files.open("/node/plugin-digests", create=True).write(0, WRITTEN_BY_0_6_0)
    return node


def test_the_file_of_0_6_0_is_read(node):
    found = EvidenceFile(node.files, "/node", CLUSTER_ID).load(node.replica.log.store)
    assert found == SavedEvidence(SavedDigests(2, [["acme.seats", (256).to_bytes(24)]]))


def test_the_file_of_another_cluster_is_ignored(node):
    assert EvidenceFile(node.files, "/node", bytes(16)).load(node.replica.log.store) == SavedEvidence()


def test_shorter_evidence_replaces_the_file_of_0_6_0(node):
    file, log = EvidenceFile(node.files, "/node", CLUSTER_ID), node.replica.log.store
    evidence = SavedEvidence(SavedDigests(2, [], 7, []), SavedDigests(2, [], 7, []), [])
    file.save(2, log.term(2), evidence)
    assert file.load(log) == evidence
