"""The errors for a plugin author's early mistakes name their real cause."""

import pydantic
import pytest

from tauraft.errors import CommandFailed
from tauraft.fsm import FSM, Command, applies, register_type
from tauraft.fsm.codecs.codec import compile_codec
from tauraft.testing import MemoryCluster
from tests.fsm.plugins_of import NAME, message, plugin_of

Go = message("Go", Command[str])


def catching(act):
    class Catches(FSM, name=NAME):
        @applies(Go)
        def go(self, command, context):
            try:
                act(context)
            except (TypeError, RuntimeError) as error:
                return str(error)

    return Catches


def test_a_pydantic_dataclass_is_refused_with_a_remedy_that_works():
    @pydantic.dataclasses.dataclass(frozen=True)
    class Job:
        gpus: int

    with pytest.raises(TypeError, match=r"Job is a pydantic dataclass.*register_type"):
        plugin_of(Job)
    register_type(Job, name="acme.Job", stored_as=int, encode=lambda job: job.gpus, decode=Job)
    assert compile_codec(Job).unpack(2) == Job(2)


def test_calling_the_cluster_object_in_a_handler_names_the_handler():
    with MemoryCluster(plugins=[catching(lambda context: cluster.counter("jobs").add(1))]) as cluster:
        assert "handler must use `context.read` or `context.run`" in cluster.submit(Go())


def test_waiting_with_a_command_names_its_class_and_keeps_the_stored_error():
    with (
        MemoryCluster(plugins=[catching(lambda context: context.wait(Go()))]) as cluster,
        pytest.raises(CommandFailed, match=r"failed with AttributeError.*as in context\.wait\(Go\)"),
    ):
        cluster.submit(Go())
