"""Lets a plugin keep another plugin's command, and have it run later as a timer of that other plugin.

The queue uses this to report dead letters. It needs cluster level 8.
"""

from __future__ import annotations

from typing import Any, Protocol, cast

from tauraft.fsm import Command, Context
from tauraft.fsm.codecs.codec import message_schema
from tauraft.fsm.codecs.payloads import encode_message
from tauraft.fsm.schema import Record

__all__ = ["Attachments", "attachments_of", "encode_attached"]


class Attachments(Protocol):
    """The commands that are attached to the things of the running plugin. A thing is named by two strings.

    All changes are part of the running command, and are rolled back with it.
    """

    def attach(self, thing: tuple[str, str], payload: bytes, open_field: str) -> None:
        """Store an encoded command, in place of any that the same plugin has attached to ``thing``.

        ``open_field`` names the command's field that ``fire`` fills, or is empty. Call ``check`` first.
        """

    def check(self, payload: bytes) -> None:
        """Raise ``InvalidCommand`` unless a handler of the encoded command's own plugin has run the current command."""

    def fire(self, thing: tuple[str, str], event: str, value: object) -> None:
        """Make each command of ``thing`` due, as a timer of its own plugin. The commands stay attached.

        ``event`` must never be used twice, because it becomes part of the timers' keys. ``value`` is the dataclass
        instance for the open fields.
        """

    def drop(self, thing: tuple[str, str]) -> None:
        """Delete the commands of ``thing``. Those that have been fired still run."""


def encode_attached(command: Command[Any], value_class: type) -> tuple[bytes, str]:
    """Return the encoded command and the name of its *open field*, which is empty if it has none.

    The open field is the first one that has the type ``value_class | None`` and is None.
    """
    payload = encode_message(command)
    for field in message_schema(type(command)).fields:
        inner = getattr(field.schema, "optional", None)
        if isinstance(inner, Record) and inner.cls is value_class and getattr(command, field.name) is None:
            return payload, field.name
    return payload, ""


def attachments_of(context: Context) -> Attachments:
    """Return the attachments of the plugin whose handler has received ``context``."""
    attachments: Attachments = cast(Any, context).attachments
    return attachments
