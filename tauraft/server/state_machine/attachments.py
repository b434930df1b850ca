"""Stores the commands that plugins attach to the things of a bundled plugin, such as queue items (SAFETY 120).

The bundled plugin may fire a command in a plain entry, where no third-party code may run. Firing therefore only joins
bytes, and sets a timer that the command's plugin owns. From then on, the rules for timers apply: the leader runs the
command in a prepared entry, and it waits while its plugin is suspended or paused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tauraft.errors import InvalidCommand
from tauraft.fsm.codecs.codec import compile_codec, names_of
from tauraft.fsm.packing import CodecError, pack_bytes, unpack_bytes
from tauraft.server.state_machine.tables import Attachment, System

if TYPE_CHECKING:
    from tauraft.server.state_machine.handlers.context import CommandContext
    from tauraft.server.state_machine.timers import Timers

_NIL: Final = pack_bytes(None)


class CommandAttachments:
    """Implements ``tauraft.fsm.attachments.Attachments`` for the handlers that get ``context``."""

    __slots__ = ("_context", "_table", "_timers")

    def __init__(self, context: CommandContext, system: System, timers: Timers) -> None:
        self._context, self._table, self._timers = context, system.attachments, timers

    def check(self, payload: bytes) -> None:
        caller = self._context.caller
        if not caller:
            raise InvalidCommand(
                "only a plugin's handler can attach a command, by passing a message object to context.run; a client, "
                "a timer or an encoded part cannot; nothing changed"
            )
        try:
            fsm, tag = names_of(payload)
        except CodecError:
            raise InvalidCommand("the attached bytes are not an encoded command; nothing changed") from None
        if fsm != caller:
            raise InvalidCommand(
                f"{caller} can attach only its own commands, got {fsm}/{tag}; attach a command of {caller} whose "
                "handler passes that one to context.run; nothing changed"
            )

    def attach(self, thing: tuple[str, str], payload: bytes, open_field: str) -> None:
        fsm, tag, fields = unpack_bytes(payload)
        if open_field:
            fields.pop(open_field, None)
            payload = pack_bytes([fsm, tag, {**fields, open_field: None}])
        key = self._context.fsm, *thing
        row = (*_without(self._table.get(key) or (), fsm), Attachment(fsm, payload, bool(open_field)))
        self._context.as_system(lambda: self._table.__setitem__(key, row))

    def fire(self, thing: tuple[str, str], event: str, value: object) -> None:
        if self._table.rows and (row := self._table.get((self._context.fsm, *thing))):
            encoded = compile_codec(type(value)).encode(value)
            self._context.as_system(lambda: self._schedule(row, f"{self._context.fsm}/{event}", encoded))

    def drop(self, thing: tuple[str, str]) -> None:
        if self._table.rows and (key := (self._context.fsm, *thing)) in self._table:
            self._context.as_system(lambda: self._table.pop(key))

    def _schedule(self, row: tuple[Attachment, ...], timer_key: str, value: bytes) -> None:
        for one in row:
            payload = one.payload.removesuffix(_NIL) + value if one.has_open_field else one.payload
            self._timers.schedule(one.fsm, timer_key, self._context.now_ns, payload)


def forget_attachments(system: System, name: str) -> None:
    """Delete the commands of the plugin ``name``, and those that are attached to its things. Call this in a scope."""
    for key, row in list(system.attachments.items()):
        kept = () if key[0] == name else _without(row, name)
        if not kept:
            del system.attachments[key]
        elif kept != row:
            system.attachments[key] = kept


def _without(row: tuple[Attachment, ...], fsm: str) -> tuple[Attachment, ...]:
    return tuple(one for one in row if one.fsm != fsm)
