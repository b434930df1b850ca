"""Tests that the text of a handler's exception reaches a caller in the node's process, and nobody else."""

import pytest

import tauraft
from tauraft import errors
from tauraft.fsm import FSM, Context, answers, applies
from tauraft.fsm.codecs.payloads import encode_part
from tauraft.http.api.failures import body_of
from tauraft.keys import Rank
from tauraft.protocol.delegation import AskFor, RunFor
from tauraft.testing import MemoryCluster
from tests.primitives.harness import Harness


class Buggy(FSM, name="acme.buggy"):
    @applies
    def write(self, context: Context) -> None:
        raise ValueError("secret")

    @answers
    def read(self) -> None:
        raise ValueError("secret")


def failure(send, message):
    with pytest.raises(errors.CommandFailed, match="ValueError") as raised:
        send(message)
    return raised.value


@pytest.mark.parametrize(
    ("method", "kind"), [("submit", Buggy.write), ("transaction", Buggy.write), ("query", Buggy.read)]
)
def test_the_nodes_own_process_gets_the_text_but_does_not_pass_it_on(method, kind):
    with MemoryCluster(plugins=[Buggy]) as cluster:
        error = failure(getattr(cluster, method), kind())
    assert f"ValueError: secret ({__file__}:" in str(error)
    assert "secret" not in repr((body_of(error), errors.encode(error, with_details=True)))


def test_the_replicated_answer_lacks_the_text():
    data = Harness(Buggy).open().run(Buggy.write()).outcome.data
    assert type(data) is bytes and b"secret" not in data


def test_a_call_for_an_http_caller_lacks_the_text():
    run = RunFor("web", Rank.CLIENT, (encode_part(Buggy.write()),), 0, b"", "", 0)
    ask = AskFor("web", Rank.CLIENT, (encode_part(Buggy.read()),))
    with MemoryCluster(plugins=[Buggy]) as cluster:
        assert "secret" not in repr((failure(cluster.submit, run), failure(cluster.query, ask)))


@pytest.mark.slow
def test_a_caller_behind_a_socket_lacks_the_text(tmp_path):
    options = {"plugins": [Buggy], "data_dir": str(tmp_path / "data"), "expect": 1, "discovery": []}
    with tauraft.Cluster("/raft/bugs", **options) as node, tauraft.Cluster("/raft/bugs", **options) as standby:
        assert "secret" in str(failure(node.submit, Buggy.write()))
        assert "secret" not in repr((failure(standby.submit, Buggy.write()), failure(standby.query, Buggy.read())))
