"""Decodes a command that is already in the log, and decides whether a failure must stop this replica (SAFETY 41)."""

from __future__ import annotations

from typing import Any

import msgpack

from tauraft.errors import InvalidCommand, PluginMissing
from tauraft.fsm import Message
from tauraft.fsm.codecs.codec import CodecError
from tauraft.limits import MAX_PART_DEPTH
from tauraft.server.state_machine.runner import Runner


def read_command(runner: Runner, payload: bytes, depth: int = 0) -> Message[Any] | None:
    """Decode a command from the log. Return None if it is invalid, in which case every replica refuses it.

    Raise ``PluginMissing`` if the command, or a command nested in it, belongs to an active plugin but cannot be
    decoded here. The leader was able to decode the command (SAFETY 29), so this process must be running older code.
    If this replica answered with an error while the others ran the command, its state would diverge permanently.
    """
    try:
        message = runner.registry.decode(payload)
    except InvalidCommand as unknown:
        if not _is_of_active_plugin(runner, payload):
            return None
        if unknown.__cause__ is not None and not isinstance(unknown.__cause__, CodecError):
            raise PluginMissing(
                f"the command's class rejects a command that is already in the log: {unknown}. A check in a "
                "command class must not depend on a clock or become stricter. Move the check into the state "
                "machine's handler or the code that sends the command, and start again"
            ) from unknown
        raise PluginMissing(
            f"this process cannot read a command in the log: {unknown}. If other members run a newer version of "
            "the plugin or of tauraft, install it here too. If you changed the fields of the command's class in "
            "the plugin's source code, undo that change. Then start again",
        ) from unknown
    if depth < MAX_PART_DEPTH:  # a command that is nested deeper is refused later
        for field in message.encoded_parts:
            for part in getattr(message, field):
                if (read := read_command(runner, part, depth + 1)) is not None:
                    runner.read_parts[part] = read
    return message


def _is_of_active_plugin(runner: Runner, payload: bytes) -> bool:
    try:
        return runner.why_inactive(payload) is None
    except ValueError, TypeError, msgpack.UnpackException:
        return False  # not a message
