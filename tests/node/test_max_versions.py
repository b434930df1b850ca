"""The option ``max_versions`` is validated, and reaches the replica."""

import pytest

import tauraft
from tauraft.config import cluster_options
from tests.server.state_machine.upgrades.desks import NAME, First, Second, Write


def test_the_environment_can_hold_a_plugin(monkeypatch):
    monkeypatch.setenv("TAURAFT_MAX_VERSIONS", f"{NAME}=1,test.later=0")
    with tauraft.Cluster("/raft/held", storage="memory", plugins=[First, Second]) as cluster:
        assert cluster.submit(Write(0, "a/b")) == 1


def test_a_misspelled_name_is_refused_before_the_plugin_can_upgrade():
    cluster = tauraft.Cluster("/raft/held", storage="memory", plugins=[First, Second], max_versions={"test.desk": 1})
    with pytest.raises(tauraft.InvalidOption, match=f"did you mean {NAME}"), cluster:
        pass


@pytest.mark.parametrize("value", [NAME, f"{NAME}=one", {NAME: -1}, {NAME: True}, {"tauraft.kv": 1}, {1: 1}, [NAME], 1])
def test_a_malformed_value_is_refused(value):
    with pytest.raises((TypeError, tauraft.InvalidOption), match="max_versions"):
        cluster_options("/raft/held", {"max_versions": value})
