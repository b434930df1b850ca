"""Lets a log be replayed although some of its plugins are edited or missing, so that their data can then be deleted.

No replica runs with these classes. Their results may be wrong, so ``node.edited_code.stopped_log`` checks them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import make_dataclass
from types import new_class
from typing import Any

from tauraft.errors import InvalidCommand
from tauraft.fsm import FSM, Command, Message
from tauraft.fsm.codecs.codec import names_of
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.tables import StoredSchema
from tauraft.server.state_machine.unknown import Unknown
from tauraft.util.names import is_bundled


class StandIn(Unknown, name="tauraft.unknown"):
    """Keeps a plugin's rows undecoded. Each of its commands uses one revision, and changes nothing."""

    @classmethod
    def command_handler(cls, kind: type[Message[Any]]) -> Callable[..., Any] | None:
        return lambda fsm, command, context: None


class LenientRegistry(Registry):
    """A view of ``registry`` that accepts any declarations for the plugins in ``names``.

    With ``runs_edited``, those plugins run their installed code. Otherwise, a ``StandIn`` replaces each of them.
    """

    def __init__(self, registry: Registry, names: Collection[str], *, runs_edited: bool) -> None:
        vars(self).update(vars(registry))
        self.names, self.runs_edited = names, runs_edited
        self.awaited: set[tuple[str, int]] = set()  # versions that are not installed, and whose rows are kept as bytes
        self.decoded = 0  # how many messages of these plugins were asked for
        self.unreadable = 0  # how many of those were replaced by an empty command
        self._empty = {name: _empty_command(name) for name in names}

    def can_run(self, name: str, version: int, digest: bytes) -> bool:
        return name in self.names or (name, version) in self.awaited or super().can_run(name, version, digest)

    def must_match(self, name: str, stored: StoredSchema, *, is_alone: bool = False) -> None:
        if name not in self.names:
            super().must_match(name, stored, is_alone=is_alone)

    def make(self, name: str, version: int) -> FSM:
        if name in self.names and not (self.runs_edited and self.has(name, version)):
            return StandIn(name, version)
        return Unknown(name, version) if (name, version) in self.awaited else super().make(name, version)

    def make_lazily(self, name: str, version: int) -> FSM:
        return super().make_lazily(name, version) if is_bundled(name) else self.make(name, version)

    def decode(self, payload: bytes) -> Message[Any]:
        try:
            message = super().decode(payload)
        except InvalidCommand:
            if (name := _plugin_of(payload)) not in self.names:
                raise
        else:
            if (name := message.fsm) not in self.names:
                return message
            if self.runs_edited:
                self.decoded += 1
                return message
        self.decoded += 1
        self.unreadable += 1
        return self._empty[name]


def _plugin_of(payload: bytes) -> str:
    try:
        return names_of(payload)[0]
    except Exception:  # any bytes may be nested in a command
        return ""


def _empty_command(name: str) -> Message[Any]:
    base = new_class("Unreadable", (Command[None],))
    command: Message[Any] = make_dataclass(
        "Unreadable", (), bases=(base,), namespace={"fsm": name, "tag": "Unreadable"}, frozen=True
    )()
    return command
