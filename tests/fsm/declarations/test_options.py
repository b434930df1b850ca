"""A plugin's options take effect, and its own fields, tables and methods are never mistaken for options."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum
from typing import Any, ClassVar

import pytest

from tauraft.client.session import Session
from tauraft.errors import InvalidOption
from tauraft.fsm import FSM, Command, Index, Query, Table, answers, applies
from tauraft.fsm.declarations.options import FsmOptions, MessageOptions
from tauraft.server.replica.authority import refusal
from tauraft.server.state_machine import Registry
from tauraft.testing import MemoryCluster
from tests.primitives.harness import Harness

NAME = "test.options"
FSM_OPTIONS = [name for name in vars(FsmOptions) if not name.startswith("_")]
# tauraft 0.6.0 computed these for ``plugin()`` and ``plugin(decided_by=("a", "b"))``.
PLAIN_DIGEST, DECIDED_DIGEST = "d39de317bcbbafaee3c9b7c69046ce89", "40775c615d395ef37146398812bd4184"


@dataclass(frozen=True, slots=True)
class Ask(Query[int], fsm=NAME):
    number: int


def plugin(hints: Any = (), bases: tuple[type, ...] = (FSM,), number: int = 1, /, **body: Any) -> Any:
    body["__annotations__"] = {"rows": Table[str, int], **dict(hints)}
    return type("Plugin", bases, body, name=NAME, version=number)


def command(hints: Any = (), slots: bool = True, /, **body: Any) -> Any:
    class Base(Command[int]):
        __slots__ = ()

    kind = type("Order", (Base,), {"__annotations__": dict(hints), **body}, fsm=NAME)
    return dataclass(frozen=True, slots=slots)(kind)


def digest(fsm: type[FSM]) -> str:
    return Registry([fsm]).digest_of(NAME, 1).hex()


def actions(message: Any) -> list[str]:
    """Return the actions about which a hook that reads names is asked, and check that the message is allowed."""
    asked = []

    def authority(peer_id: str, rank: str, action: str, names: Any = None) -> None:
        asked.append(action)
        names()

    assert refusal(authority, lambda payload: message, "peer", "client", "submit", b"") is None
    return asked


@pytest.mark.parametrize("name", FSM_OPTIONS)
def test_a_query_may_have_the_name_of_an_option(name: str) -> None:
    def method(self: Any) -> int:
        return 7

    method.__name__ = name
    fsm = plugin(**{name: answers(method)})
    assert Harness(fsm).query(getattr(fsm, name)()) == 7


@pytest.mark.parametrize("name", FSM_OPTIONS)
def test_a_table_or_an_index_may_have_the_name_of_an_option(name: str) -> None:
    for fsm in plugin({name: Table[str, int]}), plugin({name: Index[int, str, int]}, **{name: Index("rows", abs)}):
        assert len(getattr(Harness(fsm).fsm(fsm), name)) == 0


@pytest.mark.parametrize("name", FSM_OPTIONS)
@pytest.mark.parametrize("value", [lambda self: 1, property(id), staticmethod(id), classmethod(id), None])
def test_a_method_with_the_name_of_an_option_leaves_the_digest_alone(name: str, value: object) -> None:
    assert digest(plugin(**{name: value})) == PLAIN_DIGEST


@pytest.mark.parametrize("value", [("a", "b"), ["a", "b"], "ab", {"a": 1, "b": 2}, StrEnum("Letters", "a b")])
def test_any_iterable_in_decided_by_gives_the_released_digest(value: object) -> None:
    assert digest(plugin(decided_by=value)) == DECIDED_DIGEST


def test_a_number_in_decided_by_is_refused_by_name() -> None:
    with pytest.raises(InvalidOption, match=r"Plugin\.decided_by .* must be a tuple, got int"):
        digest(plugin(decided_by=2026))


def test_options_may_be_set_after_the_first_use() -> None:
    fsm, kind = plugin(), command()
    assert (digest(fsm), MessageOptions(kind).waits) == (PLAIN_DIGEST, None)
    fsm.decided_by, kind.waits = ("a", "b"), False
    assert (digest(fsm), MessageOptions(kind).waits) == (DECIDED_DIGEST, False)


def test_the_options_of_bundled_plugins_have_no_effect_in_others() -> None:
    class Later(Command[None], fsm=NAME, level=4):
        pass

    fsm = plugin(added_at_level={"rows": 4}, cleared_by_restore=("rows",), only_registers_sessions=True)
    assert digest(fsm) == PLAIN_DIGEST and MessageOptions(Later).level == 1
    assert not FsmOptions(fsm).cleared_by_restore and not FsmOptions(fsm).only_registers_sessions


@pytest.mark.parametrize("slots", [True, False])
@pytest.mark.parametrize("value", [True, False])
def test_waits_is_an_option_unless_it_is_a_field(slots: bool, value: bool) -> None:
    assert MessageOptions(command({}, slots, waits=value)).waits is value
    assert MessageOptions(command({"waits": ClassVar[bool]}, slots, waits=value)).waits is value
    assert MessageOptions(command({"waits": bool}, slots, waits=value)).waits is None


def test_a_client_does_not_take_a_field_named_waits_for_the_option(monkeypatch: pytest.MonkeyPatch) -> None:
    """With ``waits=False``, a timeout would not withdraw the command, and a later grant would never be released."""
    kind, submit, seen = command({"waits": bool}, False, waits=False), Session.submit, []

    def record(session: Session, payload: bytes, **options: Any) -> Any:
        seen.append(options["waits"])
        return submit(session, payload, **options)

    with MemoryCluster(
        "/raft/options", plugins=[plugin(order=applies(kind)(lambda self, order, context: 1))]
    ) as cluster:
        monkeypatch.setattr(Session, "submit", record)
        cluster.submit(kind(waits=True))
        assert seen == [None]


@pytest.mark.parametrize("value", [lambda self: 1, property(lambda self: 1)])
def test_a_method_named_waits_is_no_option(value: object) -> None:
    assert MessageOptions(command(waits=value)).waits is None


@pytest.mark.parametrize("slots", [True, False])
@pytest.mark.parametrize("name", ["_also_authorized_as", "_hides_a_name", "_merge_renewals"])
def test_a_field_with_the_name_of_a_hook_is_not_called(name: str, slots: bool) -> None:
    kind = command({name: int}, slots, **{name: 1})
    assert actions(kind()) == [f"submit:{NAME}/Order"]
    assert MessageOptions(kind).merge_renewals is None


@pytest.mark.parametrize(
    ("value", "tag"), [("Old", "Old"), (property(lambda self: "Old"), "Old"), (lambda self: "Old", "Order")]
)
def test_only_a_string_replaces_the_tag_that_hooks_see(value: object, tag: str) -> None:
    assert actions(command(_authorized_as=value)()) == [f"submit:{NAME}/{tag}"]


@pytest.mark.parametrize("tag", ["admin:wipe", "query:wipe", "submit:wipe"])
def test_a_tag_with_a_colon_reaches_hooks_unchanged(tag: str) -> None:
    @dataclass(frozen=True)
    class Wipe(Command[None], fsm=NAME, tag=tag):
        pass

    assert actions(Wipe()) == [f"submit:{NAME}/{tag}"]


def test_a_handler_named_measurements_is_not_asked_for_metrics() -> None:
    calls: list[object] = []
    replica = Harness(plugin(measurements=answers(Ask)(lambda self, query: calls.append(query) or 0)))
    replica.measured("any")
    replica.query(Ask(1))
    assert calls == [Ask(1)]


@pytest.mark.parametrize("version", [1, 2])
def test_a_handler_named_upgrade_warns_from_version_2_on(version: int, caplog: pytest.LogCaptureFixture) -> None:
    plugin({}, (FSM,), version, upgrade=applies(command())(lambda self, order, context: 0))
    assert ("Plugin.upgrade handles a message" in caplog.text) == (version == 2)


@pytest.mark.parametrize("name", [*FSM.__annotations__, "messages"])
def test_a_method_of_a_mixin_that_fsm_hides_warns(name: str, caplog: pytest.LogCaptureFixture) -> None:
    plugin({}, (FSM, type("Mixin", (), {name: lambda self: 1})))
    assert f"Mixin.{name}: tauraft uses the attribute" in caplog.text


def test_a_handler_named_tags_works_and_warns(caplog: pytest.LogCaptureFixture) -> None:
    assert Harness(plugin(tags=answers(Ask)(lambda self, query: query.number))).query(Ask(3)) == 3
    assert "Plugin.tags: tauraft uses the attribute" in caplog.text


@pytest.mark.parametrize("name", ["tag", "declares", "by_operator", "encoded_parts", "_touches"])
def test_a_method_of_a_message_with_a_reserved_name_warns_once(name: str, caplog: pytest.LogCaptureFixture) -> None:
    command(**{name: lambda self: 1})
    assert caplog.text.count(f"Order.{name}: tauraft uses the attribute") == 1


def test_a_keyword_that_is_set_in_the_class_body_warns(caplog: pytest.LogCaptureFixture) -> None:
    assert not command(by_operator=True).by_operator
    assert "Order.by_operator = True has no effect" in caplog.text


def test_correct_declarations_log_nothing(caplog: pytest.LogCaptureFixture) -> None:
    class First(Command[None], fsm=NAME, by_operator=True, touches=lambda message: ()):
        pass

    class Second(First, fsm=NAME):
        pass

    command(encoded_parts=property(lambda self: ()))
    plugin({}, (plugin(teardown=1),), 2, upgrade=lambda self, from_version, context: None)
    assert not caplog.records
