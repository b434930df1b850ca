"""A method with a bare ``@applies`` or ``@answers`` is an ordinary message, whose stored form never changes."""

from __future__ import annotations

import functools
import pickle
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import pytest

from tauraft.errors import InvalidArgument, InvalidOption, PluginMissing, Refused
from tauraft.fsm import FSM, Command, Context, Query, QueryContext, Table, Ticket, answers, applies, migrates, withdraws
from tauraft.fsm.checks import Checked, Name, Seconds
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.packing import unpack_bytes
from tauraft.server.state_machine import Registry
from tauraft.server.state_machine.tables import StoredSchema
from tauraft.server.state_machine.upgrades.plugin_schemas import schema_bytes
from tauraft.testing import AsyncMemoryCluster, FSMViolation, SimulatedCluster, check_fsm
from tests.primitives.harness import Harness

NAME = "test.methods"
SEEN: list[str] = []


class Tally(FSM, name=NAME):
    sums: Table[str, int]

    @applies
    def add(self, context: Context, name: Name, amount: int = 1) -> int:
        if amount < 0:
            raise Refused("negative", "amount must not be negative")
        self.sums[name] = self.total(name) + amount
        return self.sums[name]

    @applies
    def add_later(self, context: Context, name: Name = "hits", *, delay: Seconds) -> None:
        context.schedule(name, timedelta(seconds=delay), Tally.add(name))

    @answers
    def total(self, name: str) -> int:
        return self.sums.get(name, 0)


class Subclassed(Tally, version=2):
    @applies
    def add(self, context: Context, name: Name, amount: int = 1) -> int:
        return super().add(context, name, 10 * amount)


class Rewritten(FSM, name=NAME, version=2):
    sums: Table[str, Decimal]

    @migrates(Tally, "sums")
    def convert(self, name, total, context):
        return name, Decimal(total)

    @applies
    def add(self, context: Context, name: Name, amount: int = 1) -> int:
        self.sums[name] += 10 * amount
        return int(self.sums[name])


@dataclass(frozen=True)
class Add(Checked, Command[int], fsm=NAME, tag="add"):
    name: Name
    amount: int = 1


@dataclass(frozen=True)
class Total(Query[int], fsm=NAME, tag="total"):
    name: str


class Explicit(Tally):
    @applies(Add)
    def add(self, command, context):
        self.sums[command.name] = self.sums.get(command.name, 0) + command.amount
        return self.sums[command.name]

    @answers(Total)
    def total(self, query):
        return self.sums.get(query.name, 0)


class Leaky(FSM, name="test.leaky"):
    @applies
    def note(self, context: Context, word: str) -> None:
        if word == "open sesame":
            SEEN.append(word)


def define(body, header="FSM, name='test.defined'"):
    """Define a state machine whose annotations are postponed, as those of this module are."""
    names = globals() | {"Ticket": Ticket, "withdraws": withdraws}
    exec(f"class Edited({header}):\n " + body.replace("\n", "\n "), names)
    return names["Edited"]


def wrapped(method):
    return functools.wraps(method)(lambda *arguments, **named: method(*arguments, **named))


def test_the_stored_form_of_derived_messages_never_changes():
    assert encode_message(Tally.add("hits", 3)) == b"\x93\xactest.methods\xa3add\x82\xa4name\xa4hits\xa6amount\x03"
    assert unpack_bytes(encode_message(Tally.add_later(delay=2.0))) == [NAME, "add_later", {"delay": 2.0}]
    assert unpack_bytes(encode_message(Tally.total("hits"))) == [NAME, "total", {"name": "hits"}]
    assert unpack_bytes(schema_bytes(Tally))["command add"] == [
        "message",
        {"amount": [["scalar", "int"], b"\x01"], "name": [["scalar", "str"], None]},
    ]
    assert Registry([Tally]).digest_of(NAME, 1).hex() == "b70739695c86203f161b886b2f14a27e"


def test_an_explicit_class_with_the_methods_tag_has_the_same_digest_schema_and_bytes():
    assert Registry([Explicit]).supported() == Registry([Tally]).supported()
    assert schema_bytes(Explicit) == schema_bytes(Tally)
    assert encode_message(Add("hits", 3)) == encode_message(Tally.add("hits", 3))


@pytest.mark.slow
@pytest.mark.untimed
@pytest.mark.parametrize(
    ("plugins", "total"),
    [([Explicit], 5), ([Tally, Subclassed], 23), ([Tally, Rewritten], 23)],
    ids=["explicit classes", "a subclass", "a class of its own"],
)
def test_rows_timers_and_old_callers_survive_a_rolling_upgrade(plugins, total):
    with SimulatedCluster(plugins=[Tally]) as cluster:
        client = cluster.client()
        client.submit(Tally.add("hits", 3))
        client.submit(Tally.add_later(delay=30))
        cluster.upgrade(plugins)
        assert client.submit(Tally.add("hits", 0)) == 3
        cluster.advance(31)
        assert client.submit(Tally.add("hits")) == total


async def test_methods_work_in_the_transactions_of_an_async_cluster():
    async with AsyncMemoryCluster(plugins=[Tally]) as cluster:
        assert await cluster.submit(Tally.add("hits", 3)) == 3
        await cluster.transaction(Tally.add("hits"), Tally.add("hits"))
        with pytest.raises(Refused):
            await cluster.transaction(Tally.add("hits"), Tally.add("hits", -1))
        assert await cluster.query(Tally.total("hits")) == 5


def test_a_timer_runs_a_method_after_a_snapshot():
    replica = Harness(Tally)
    replica.open().run(Tally.add_later(delay=timedelta(seconds=5)))
    replica.restore()
    assert replica.query(Tally.total("hits")) == 0
    replica.advance(6)
    assert replica.query(Tally.total("hits")) == 1


def test_a_handler_calls_another_directly_or_as_a_nested_command():
    class Calling(Tally):
        @applies
        @wrapped
        def both(self, context) -> tuple[int, int]:
            return self.add(context, "hits"), context.run(Tally.add("hits"))

    assert Harness(Calling).open().run(Calling.both()).value == (1, 2)


def test_the_annotation_decides_whether_a_query_takes_the_context():
    class Asking(Tally):
        @answers
        def list(self, now: QueryContext, extra: int) -> list[int]:
            return [now.level, extra]

        @answers
        def echo(self, context: str) -> str:
            return context

    replica = Harness(Asking, level=4)
    assert (replica.query(Asking.list(7)), replica.query(Asking.echo("text"))) == ([4, 7], "text")


def test_a_mixin_gives_each_state_machine_its_own_message():
    class Pings:
        @answers
        def ping(self) -> str:
            return self.fsm_name

    class One(Pings, FSM, name="test.one"): ...

    class Two(Pings, FSM, name="test.two"): ...

    replica = Harness(One, Two)
    assert (replica.query(One.ping()), replica.query(Two.ping())) == ("test.one", "test.two")
    with pytest.raises(TypeError, match="belongs to no state machine"):
        Pings.ping()


def test_a_derived_message_can_be_pickled():
    assert pickle.loads(pickle.dumps(Tally.add("hits", 3))) == Tally.add("hits", 3)


@pytest.mark.parametrize(
    ("make", "error", "text"),
    [
        (lambda: Tally.add("hits", "three"), TypeError, r"add\.amount: .*int.*str"),
        (lambda: Tally.add(), TypeError, r"add.* missing 1 required positional argument: 'name'"),
        (lambda: Tally.add("hits", by=3), TypeError, r"add.* unexpected keyword argument 'by'"),
        (lambda: Tally.add_later("hits", 3), TypeError, r"add_later.* positional arguments"),
        (lambda: Tally.add(""), InvalidArgument, "name must not be empty"),
    ],
)
def test_a_wrong_argument_is_refused_before_it_is_sent(make, error, text):
    with pytest.raises(error, match=text):
        encode_message(make())


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ("@applies\ndef f(self, name: str) -> int: ...", r"Edited\.f: .* begin with \(self, context: Context\)"),
        ("@applies\ndef f(self, command: Add, context: Context) -> int: ...", r"@applies\(Add\)"),
        ("@applies\ndef f(self, *, context: Context) -> int: ...", "must begin with"),
        ("@applies\ndef f(self, context) -> int | Ticket[int]: ...", "waits needs a message class"),
        ("@applies\ndef f(self, context) -> int: ...\nwithdraws(f)", "@withdraws takes a message class"),
        ("f = applies(lambda self, context: 1, uses_reserve=True)", "uses_reserve needs a message class"),
        ("@answers\ndef f(self, query: Total) -> int: ...", r"@answers\(Total\)"),
        ("@answers\ndef f(self, context: Context) -> int: ...", "be a QueryContext"),
        ("@answers\ndef f(self, name: str, context: QueryContext) -> int: ...", "directly follow self"),
        ("@answers\ndef f() -> int: ...", "must be self"),
        ("@answers\ndef f(self, name) -> int: ...", "'name' needs a type annotation"),
        ("@answers\ndef f(self): ...", "return value needs a type annotation"),
        ("@answers\ndef f(self, name: Later) -> int: ...", "cannot resolve .*'name'.*Later"),
        ("@answers\ndef f(self, names: set[str]) -> int: ...", "names: .*use frozenset"),
        ("@answers\ndef f(self, *names: str) -> int: ...", "variadic"),
        ("@answers\ndef f(self, **names: str) -> int: ...", "variadic"),
        ("@answers\ndef f(self, name: str, /) -> int: ...", "positional-only"),
        ("@answers\ndef f(self, names: list[str] = []) -> int: ...", "mutable default"),
        ("@answers\ndef f(self, tag: str) -> int: ...", "reserves .*'tag'"),
        ("@answers\ndef version(self) -> int: ...", "reserves 'version'"),
        ("@answers\ndef tags(self) -> int: ...", "reserves 'tags'"),
        ("@answers\nasync def f(self) -> int: ...", "cannot be async"),
        ("@answers\n@staticmethod\ndef f() -> int: ...", "plain method"),
        ("@answers\n@answers(Total)\ndef f(self, query) -> int: ...", "no other message"),
        ("@answers(Total)\n@answers\ndef f(self) -> int: ...", "first decorator"),
        ("@wrapped\n@answers\ndef f(self) -> int: ...", "first decorator"),
        ("@answers\ndef f(self) -> int: ...\ng = f", "under its own name"),
    ],
)
def test_a_method_that_cannot_be_a_message_is_refused_when_its_class_is_defined(body, text):
    with pytest.raises(TypeError, match=text):
        define(body)


def test_an_override_needs_the_decorator():
    with pytest.raises(TypeError, match="An override needs that decorator"):
        define("def total(self, name: str) -> int: ...", "Tally, version=2")


def test_a_subclass_removes_a_method_by_setting_it_to_none():
    assert define("add_later = None", "Tally, version=2").tags == {"add", "total"}


@pytest.mark.parametrize(
    "signature",
    [
        "name: Name, amount: int = 1, note: str = '') -> int",
        "name: Name, amount: int = 2) -> int",
        "name: Name, amount: int = True) -> int",
        "name: str, amount: int = 1) -> int",
        "name: Name, amount: int = 1) -> str",
    ],
)
def test_versions_with_different_signatures_are_refused_with_the_remedy(signature):
    second = define(f"@applies\ndef add(self, context, {signature}: ...", "Tally, version=2")
    with pytest.raises(InvalidOption, match="add it to the method in all versions"):
        Registry([Tally, second])


def start_on_the_data_of_tally(*fsms):
    registry = Registry(fsms)
    registry.must_run(NAME, 1, Registry([Tally]).digest_of(NAME, 1), "", schema_bytes(Tally))
    registry.must_match(NAME, StoredSchema(1, schema_bytes(Tally)))
    return registry


def test_a_parameter_with_a_default_can_be_added_to_all_versions():
    body = "@applies\ndef add(self, context, name: Name, amount: int = 1, note: str = '') -> int: ..."
    first, second = define(body, "Tally"), define(body, "Tally, version=2")
    assert start_on_the_data_of_tally(first, second).decode(encode_message(Tally.add("hits"))) == second.add("hits")


@pytest.mark.parametrize(
    ("body", "text"),
    [
        ("add = None\n@applies\ndef plus(self, context, name: Name, amount: int = 1) -> int: ...", "command add"),
        ("@applies\ndef add(self, context, key: Name, amount: int = 1) -> int: ...", "'key'"),
        ("@applies\ndef add(self, context, name: Name, amount: int = 2) -> int: ...", "was 1 and is now 2"),
    ],
)
def test_a_rename_or_a_changed_default_is_refused_at_the_start(body, text):
    with pytest.raises(PluginMissing, match=text):
        start_on_the_data_of_tally(define(body, "Tally"))


def test_check_fsm_sees_the_constants_and_globals_of_a_method():
    with pytest.raises(FSMViolation, match=r"(?s)the global SEEN.*Leaky\.note\(word='open sesame'\)"):
        check_fsm(Leaky)
