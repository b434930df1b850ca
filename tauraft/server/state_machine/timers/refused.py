"""Logs that the command of a third-party plugin's timer was refused, because a timer has no caller to learn of it.

A refusal is read from its encoded form. Rebuilding the exception would run the plugin's code again.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgpack

from tauraft.records import dataclass
from tauraft.server.state_machine.handlers.plugin_errors import MAX_TEXT_LENGTH
from tauraft.util.logs import get_logger

_log: Final = get_logger("tauraft.plugins")


@dataclass(frozen=True, slots=True)
class RefusedTimer:
    plugin: str  # the plugin that has set the timer
    command: str  # as PLUGIN/TAG
    code: str
    message: str

    @classmethod
    def of(cls, plugin: str, command: str, error: bytes) -> RefusedTimer:
        code = message = "unknown"
        with suppress(ValueError, TypeError):  # below level 4, a plugin can store an error that nobody can decode
            code, message, *_ = msgpack.unpackb(error)
        return cls(plugin, command, str(code)[:MAX_TEXT_LENGTH], str(message)[:MAX_TEXT_LENGTH])

    def __str__(self) -> str:
        return (
            f"the timer for {self.command} was refused with {self.code!r} ({self.message}). It does not fire again, "
            "and any timer that its handler set was rolled back. To keep a periodic timer, catch the error in that "
            "handler"
        )


class RefusedTimers:
    """Logs the first refusal of each kind of command on one replica."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()

    def log(self, refused: RefusedTimer) -> None:
        if (kind := (refused.plugin, refused.command)) not in self._logged:
            self._logged.add(kind)
            with suppress(Exception):  # a faulty log handler must not interrupt an entry
                _log.warning("%s: %s", refused.plugin, str(refused))
