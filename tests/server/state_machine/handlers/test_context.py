"""A handler's context accepts and returns ordinary Python values, and logs each line once."""

import logging
from datetime import UTC, datetime, timedelta, timezone

import pytest

from tauraft import errors
from tauraft.fsm import FSM, Command, Query, Table, answers, applies
from tauraft.fsm.codecs.payloads import decode_answer, encode_message
from tauraft.server.state_machine import levels
from tauraft.testing import SimulatedCluster
from tests.fsm.plugins_of import NAME, message
from tests.primitives.harness import SECOND_NS, WALL_START_NS, Harness

Go = message("Go", Command[str])
Append = message("Append", Command[list[int]], ("numbers", list[int]))
Count = message("Count", Query[int])
Clock = message("Clock", Query[datetime])
APPEND = Append([1])
START = datetime(2023, 11, 14, 22, 13, 20, tzinfo=UTC)  # ``WALL_START_NS``
ODD_WALL_NS = WALL_START_NS + 123_456_999  # a float would round this up


def doing(act):
    """Return a plugin whose command ``Go`` calls ``act``, and answers with its result or its error as text."""

    class Does(FSM, name=NAME):
        counts: Table[str, int]

        @applies(Go)
        def go(self, command, context):
            try:
                return str(act(context))
            except (TypeError, ValueError, errors.Refused) as error:
                return f"{type(error).__name__}: {error}"

        @applies(Append)
        def append(self, command, context):
            self.counts["calls"] = self.counts.get("calls", 0) + 1
            if not command.numbers:
                raise errors.Refused("empty", "there are no numbers")
            command.numbers.append(2)
            return command.numbers

        @answers(Count)
        def count(self, query):
            return self.counts.get("calls", 0)

        @answers(Clock)
        def clock(self, query, context):
            return context.wall_time

    return Does


def played(act, level=levels.NEWEST):
    harness = Harness(doing(act), level=level)
    harness.wall_ns = ODD_WALL_NS
    return harness, harness.open().run(Go()).value


def test_wall_time_is_the_wall_clock_in_utc_rounded_down():
    harness, answer = played(lambda context: context.wall_time.isoformat())
    assert answer == harness.query(Clock()).isoformat() == "2023-11-14T22:13:20.123456+00:00"


def test_wall_time_in_a_query_counts_as_a_read_of_the_time():
    harness = Harness(doing(None))
    harness.query(Count())
    harness.query(Clock())
    assert harness.machine.counts.time_reads == 1


@pytest.mark.parametrize(
    ("when", "at_ns", "clock"),
    [
        (timedelta(days=90_000, microseconds=1), (90_000 * 86_400 + 1) * SECOND_NS + 1000, "data"),
        (timedelta(seconds=-5), -4 * SECOND_NS, "data"),
        (START + timedelta(seconds=9, microseconds=1), WALL_START_NS + 9 * SECOND_NS + 1000, "wall"),
        (datetime(2023, 11, 15, 0, 13, 29, tzinfo=timezone(timedelta(hours=2))), WALL_START_NS + 9 * SECOND_NS, "wall"),
        (datetime(1969, 1, 1, tzinfo=UTC), -365 * 86_400 * SECOND_NS, "wall"),
    ],
)
def test_a_typed_time_sets_the_same_timer_as_its_nanoseconds(when, at_ns, clock):
    def timers(*arguments, **named):
        harness, answer = played(lambda context: context.schedule(*arguments, **named))
        assert answer == "None"
        assert (NAME, "k") in harness.machine.system.timer_places
        place = harness.machine.system.timer_places[NAME, "k"]
        return place, harness.machine.system.timer_at(place).payload

    expected = timers(key="k", at_ns=at_ns, command=APPEND, clock=clock)
    assert timers("k", when, APPEND) == timers("k", when, APPEND, clock=clock) == expected


@pytest.mark.parametrize(
    ("when", "clock", "text"),
    [
        (START.replace(tzinfo=None), None, "with a time zone, got a naive one"),
        (START, "cluster", "on the wall clock, got clock='cluster'"),
        (timedelta(1), "wall", "on the cluster clock, got clock='wall'"),
        (timedelta.max, None, "292 years"),
        (timedelta.min, None, "292 years"),
        (datetime.max.replace(tzinfo=UTC), None, "2262-04-11"),
        (datetime.min.replace(tzinfo=timezone.max), None, "1677-09-22"),
    ],
)
def test_schedule_refuses_a_time_that_is_ambiguous_or_out_of_range(when, clock, text):
    harness, answer = played(lambda context: context.schedule("k", when, APPEND, clock=clock))
    assert answer.startswith("ValueError: context.schedule")
    assert text in answer
    assert (NAME, "k") not in harness.machine.system.timer_places


def test_run_passes_a_copy_of_a_typed_message_and_returns_its_typed_answer():
    sent = Append([1])
    _, answer = played(lambda context: (context.run(sent), context.run(Count()), sent.numbers))
    assert answer == "([1, 2], 1, [1])"


@pytest.mark.parametrize(("part", "expected"), [(APPEND, "[1, 2]"), (Append([]), "Refused: empty")])
def test_run_has_the_same_effect_with_a_typed_message_as_with_its_bytes(part, expected):
    typed, answer = played(lambda context: context.run(part))
    encoded, other = played(lambda context: decode_answer(part, context.run(encode_message(part))))
    assert answer == other == expected
    assert (typed.query(Count()), typed.machine.state.revision) == (
        encoded.query(Count()),
        encoded.machine.state.revision,
    )


@pytest.mark.parametrize(
    ("act", "text"),
    [
        (lambda context: context.run(APPEND), "is not subscriptable"),
        (lambda context: context.schedule("k", timedelta(1), APPEND), "instances of 'datetime.timedelta' and 'int'"),
        (lambda context: context.schedule("k", START, APPEND), "instances of 'datetime.datetime' and 'int'"),
    ],
)
def test_typed_arguments_still_fail_in_the_logs_of_released_levels(act, text):
    assert played(act, level=3)[1].endswith(text)


def test_a_line_is_logged_once_although_three_members_apply_and_replay_its_entry(caplog):
    calls = []
    plugin = doing(lambda context: calls.append(context.log(logging.WARNING, "sold out")))
    with SimulatedCluster(plugins=[plugin]) as cluster:
        cluster.client().submit(Go())
        cluster.advance(1)
        assert len(calls) == 1
        for replica in range(3):
            cluster.kill(replica)
        for replica in range(3):
            cluster.restart(replica)
        cluster.advance(10)
        assert len(calls) == 1
    assert caplog.text.count("sold out") == 1
