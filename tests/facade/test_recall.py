"""Tests step by step how a facade learns that its holds were revoked: the order of events, and failures on the way."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, cast

from tauraft import errors
from tauraft.facade.caller_core import CallerCore
from tauraft.facade.engine_tenure import EngineTenure, RecallListener
from tauraft.fsm import Command
from tauraft.fsm.codecs.payloads import encode_answer
from tauraft.handle import Recall
from tauraft_primitives.locks.messages import AwaitRecall, Release

Done = Callable[[bytes | None, BaseException | None], object]


class Facade:
    """A single-threaded fake of what ``RecallListener`` needs from a facade.

    ``listening`` is the completion callback of the wait that is currently pending in the cluster.
    """

    def __init__(self) -> None:
        self.listening: Done | None = None
        self.said: list[Command[Any]] = []
        self.full = 0
        self.lost: list[int] = []
        self.session = SimpleNamespace(submit=self._submit, taken=lambda submission: None)
        self.lifecycle = SimpleNamespace(engine=SimpleNamespace(spawn=lambda task, done: done(None, None)))
        self.listener = RecallListener(cast(Any, self), self.recall(0))

    retry_later = cast(Any, CallerCore.retry_later)

    def recall(self, token: int) -> Recall:
        return Recall(token, AwaitRecall, Release("x", token))

    def post_if_open(self, call: Callable[[Any], object], argument: Any) -> None:
        call(argument)

    def send_without_waiting(self, command: Command[Any]) -> None:
        self.said.append(command)

    def _submit(self, payload: bytes, *, done: Done, **_: Any) -> object:
        if self.full:
            self.full -= 1
            raise errors.Overloaded("full", retry_after=0.1)
        self.listening = done
        return object()

    def hold(self, token: int) -> None:
        tenure = SimpleNamespace(
            _report_loss=lambda cause: None, _lose=lambda: self.lost.append(token), recall=self.recall(token)
        )
        self.listener.add(cast(EngineTenure, tenure))

    def tell(self, *tokens: int) -> None:
        assert self.listening is not None
        self.listening(encode_answer(AwaitRecall(()), tokens), None)


def test_a_recall_loses_and_releases_only_the_recalled_hold() -> None:
    facade = Facade()
    facade.hold(1)
    facade.hold(2)
    facade.tell(1)
    assert (facade.lost, facade.said) == ([1], [Release("x", 1)])
    facade.tell(1, 2)
    assert (facade.lost, facade.said) == ([1, 2], [Release("x", 1), Release("x", 2)])


def test_an_early_recall_is_deferred_until_the_caller_has_its_hold() -> None:
    facade = Facade()
    facade.hold(1)
    facade.tell(2)
    assert facade.said == []
    facade.hold(2)
    assert (facade.lost, facade.said) == ([2], [Release("x", 2)])


def test_a_recall_of_a_released_hold_is_ignored() -> None:
    facade = Facade()
    facade.hold(1)
    facade.listener.remove(facade.recall(1))
    facade.tell(1)
    assert (facade.lost, facade.said) == ([], [])


def test_the_recall_listener_retries_after_overloaded_and_loses_no_hold() -> None:
    facade = Facade()
    facade.full = 2
    facade.hold(1)
    assert facade.listening is not None and facade.lost == []
    facade.listening(None, errors.Overloaded("full", retry_after=0.1))
    assert facade.lost == []
    facade.tell(1)
    assert facade.lost == [1]


def test_a_failed_recall_listener_loses_its_holds_and_restarts_for_the_next() -> None:
    facade = Facade()
    facade.hold(1)
    assert facade.listening is not None
    facade.listening(None, errors.InvalidCommand("no such command"))
    assert facade.lost == [1]
    facade.hold(2)
    facade.tell(2)
    assert facade.lost == [1, 2]
