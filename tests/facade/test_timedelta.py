"""A ``timedelta`` is accepted wherever seconds are. The public signatures are walked, so no parameter can be forgotten."""

import inspect
import re
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import cache
from importlib import import_module
from itertools import count
from typing import Annotated

import pytest

import tauraft
from tauraft import config
from tauraft.commands import Enqueue, Put
from tauraft.fsm.checks import Checked, Seconds
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.protocol.system import Barrier
from tauraft.testing import MemoryCluster, Scenario, SimulatedCluster
from tauraft_primitives.cron.specs import read_spec
from tauraft_primitives.queues.messages import Length
from tools.surface import MODULES, _members, _public_names

# Floats that are not durations: rates, fractions, limits of validators, and readings of a clock.
NOT_DURATIONS = {"rate", "bootstrap_threshold", "least", "most", "started"}
# Methods that tauraft or another library calls, always with a number.
CALLBACKS = {"wait_stopped", "incr"}


def public_functions():
    """Yield (class or None, name, function) for everything that programs can call, except the constructors of results."""
    for module_name, only in MODULES.items():
        module = import_module(module_name)
        for name in only or _public_names(module, True):
            value = getattr(module, name)
            if issubclass(type(value), type) and value.__module__.startswith("tauraft"):
                is_handle = value.__module__.startswith("tauraft_primitives")
                if not is_handle and not hasattr(value, "__dataclass_fields__"):
                    yield value, "__init__", value.__init__
                yield from ((value, member, getattr(value, member, None)) for member in _members(value))
            elif issubclass(type(value), type(public_functions)):
                yield None, name, value


@cache
def durations():
    """Return {(class, function name, parameter name): annotation} for the public parameters that take seconds."""
    return {
        (kind, name, parameter.name): parameter.annotation
        for kind, name, function in public_functions()
        if inspect.isroutine(function)
        and callable(function)  # a cached property counts as a routine
        and getattr(function, "__module__", "").startswith("tauraft")
        and name not in CALLBACKS
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name not in NOT_DURATIONS and "float" in re.sub(r"\[.*\]", "", str(parameter.annotation))
    }


def test_every_parameter_that_takes_seconds_is_annotated_with_timedelta():
    assert len(durations()) > 300
    assert [place for place, annotation in durations().items() if "timedelta" not in annotation] == []


def claim_of(client, name, stack):
    client.queue(name).put("x")
    claim = client.queue(name).claim()
    stack.callback(lambda: claim._is_released or claim.ack())
    return claim


def signal_that_is_set(client, name, stack):
    hold = client.lock(name).acquire()
    client.lock(name).break_("to set the signal")
    return hold.lost


def watch_with_an_event(client, name, stack):
    watch = stack.enter_context(client.kv.watch(name))
    client.kv.put(name, "x")
    with suppress(tauraft.WaitTimeout):
        client.gate(name).wait(1)  # Simulated time passes only during calls, and the event needs some to arrive.
    return watch


# How to get an object of each sync class. The async classes are the source from which these are generated.
OBJECTS = {
    "Client": lambda client, name, stack: client,
    "Claim": claim_of,
    "Counter": lambda client, name, stack: client.counter(name),
    "CyclicBarrier": lambda client, name, stack: client.cyclic_barrier(name, 1),
    "DoubleBarrier": lambda client, name, stack: client.double_barrier(name, 1),
    "Election": lambda client, name, stack: client.election(name),
    "Gate": lambda client, name, stack: client.gate(name),
    "Group": lambda client, name, stack: client.group(name),
    "Ids": lambda client, name, stack: client.ids(name),
    "KV": lambda client, name, stack: client.kv,
    "Batch": lambda client, name, stack: stack.enter_context(client.kv.batch()),
    "Latch": lambda client, name, stack: client.latch(name, 1),
    "Lock": lambda client, name, stack: client.lock(name),
    "LockAll": lambda client, name, stack: client.lock_all([name]),
    "Once": lambda client, name, stack: client.once(name),
    "Partitioner": lambda client, name, stack: stack.enter_context(client.partitioner(name, 1)),
    "Past": lambda client, name, stack: client.as_of(revision=1),
    "Queue": lambda client, name, stack: client.queue(name),
    "RateLimit": lambda client, name, stack: client.rate_limit(name, 1, 1),
    "RwMode": lambda client, name, stack: client.rwlock(name).read,
    "Schedules": lambda client, name, stack: client.schedules,
    "Semaphore": lambda client, name, stack: client.semaphore(name, 1),
    "Signal": signal_that_is_set,
    "Watch": watch_with_an_event,
}
# Values for the other required parameters. Any that is not listed gets a fresh name.
ARGUMENTS = {
    "a": Barrier(), "command": Barrier(), "query": Length("q"), "bodies": ["x"], "names": ["x"], "n": 1, "count": 1,
    "permits": 1, "spec": "@daily", "main": lambda term: None, "work": lambda turn: b"", "expected": None,
    "started": 1e9, "renewal": None, "ttl": 5, "delay": 5, "keys": ["x"],
}  # fmt: skip
# These methods close the client, cannot run in the simulator, or load DuckDB. They pass their timeout to the shared
# validators.
NOT_CALLED = {"__init__", "start", "close", "sql", "can_stop"}


@pytest.fixture(scope="module")
def client():
    with SimulatedCluster(replicas=1) as cluster:
        yield cluster.client()


def test_every_class_with_such_a_parameter_is_covered():
    """A new handle must be added to ``OBJECTS``."""
    handles = {kind.__name__ for kind, _, _ in durations() if kind and kind.__module__.startswith("tauraft_prim")}
    assert {name.removeprefix("Async") for name in handles} - set(OBJECTS) == {"Lease"}  # made by ``Client.lease``


NUMBERS = count()


def call(client, kind, method, parameter, duration):
    name = f"n{next(NUMBERS)}"
    with ExitStack() as stack, suppress(tauraft.WaitTimeout, tauraft.QueueEmpty):
        target = OBJECTS[kind](client, name, stack)
        if (kind, method) == ("DoubleBarrier", "leave"):
            target.enter()
        function = getattr(target, method)
        required = [
            one.name
            for one in inspect.signature(function).parameters.values()
            if one.default is one.empty and one.kind is not one.VAR_POSITIONAL
        ]
        arguments = {one: ARGUMENTS.get(one, name) for one in required} | {parameter: duration}
        if (kind, method) == ("Client", "transaction"):
            return function(Barrier(), **arguments)
        if (kind, method) == ("KV", "delete"):
            arguments["key"] = name
        return function(**arguments)


@pytest.mark.parametrize("kind", OBJECTS)
def test_every_method_accepts_a_timedelta_and_checks_its_range(client, kind):
    places = [(method, parameter) for owner, method, parameter in durations() if owner and owner.__name__ == kind]
    assert places
    for method, parameter in places:
        if method not in NOT_CALLED:
            call(client, kind, method, parameter, timedelta(seconds=1))
            with pytest.raises(tauraft.InvalidArgument):
                call(client, kind, method, parameter, timedelta(seconds=-1))


def test_every_option_in_seconds_accepts_a_timedelta():
    options = {name for kind, method, name in durations() if (kind, method) == (tauraft.Cluster, "__init__")}
    found = config.cluster_options("/raft/x", dict.fromkeys(options, timedelta(seconds=1)))
    assert {name: getattr(found, name) for name in options} == dict.fromkeys(options, 1.0)
    assert "session_ttl" in options
    with pytest.raises(TypeError, match="bootstrap_threshold"):
        config.cluster_options("/raft/x", {"bootstrap_threshold": timedelta(seconds=1)})


def test_days_and_fractions_count():
    with MemoryCluster(session_ttl=timedelta(hours=1)) as cluster:
        cluster.kv.put("k", "v", ttl=timedelta(days=1, milliseconds=500))
        cluster.advance(timedelta(seconds=100))
        assert cluster.kv.get("k").expires_in == pytest.approx(86_300.5, abs=0.4)
        cluster.close(timedelta(seconds=1))
        cluster.start(timedelta(seconds=30))


def test_the_largest_timedelta_waits_forever_but_is_too_long_for_a_ttl(client):
    client.lock("free").acquire(timedelta.max).release()
    with pytest.raises(tauraft.InvalidArgument, match="ttl must be between"):
        client.lock("free", ttl=timedelta.max)


def test_a_rate_is_not_a_duration(client):
    with pytest.raises(TypeError, match="rate must be a number"):
        client.rate_limit("r", timedelta(seconds=1), 1)


def test_a_command_has_the_same_bytes_as_with_seconds():
    minute = timedelta(minutes=1)
    assert encode_message(Put("k", b"", minute)) == encode_message(Put("k", b"", 60.0))
    assert Enqueue("q", b"", delay=minute, dedupe_for=minute, ttl=minute) == Enqueue(
        "q", b"", delay=60, dedupe_for=60, ttl=60
    )
    assert Enqueue("q", b"", delay=timedelta(0)).delay == 0


@dataclass(frozen=True, slots=True)
class Rental(Checked):
    grace: Seconds | None
    period: Annotated[timedelta, lambda value, option: value.total_seconds()]


def test_only_the_float_fields_of_a_plugins_message_are_converted():
    rental = Rental(timedelta(minutes=1), timedelta(minutes=1))
    assert (rental.grace, rental.period) == (60.0, timedelta(minutes=1))


def test_a_scenario_advances_by_a_timedelta():
    steps = []
    for duration in (timedelta(minutes=1), 60):
        Scenario(steps.append).advance(duration)
    assert steps[0] == steps[1]


@pytest.mark.parametrize(("seconds", "spec"), [(100, "@every 100s"), (1.5, "@every 1.5s"), (1e7, "@every 10000000s")])
def test_a_timedelta_as_a_schedule_is_an_interval(seconds, spec):
    assert read_spec(timedelta(seconds=seconds)) == read_spec(spec)
    with pytest.raises(tauraft.InvalidSpec, match="shortest interval"):
        read_spec(timedelta(seconds=-seconds))
