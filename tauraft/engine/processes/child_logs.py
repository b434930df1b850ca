"""Carries the log records of a spawned process to the handlers of its parent.

The child cannot rebuild the parent's logging, which a server or a ``main`` function may have configured. It therefore
gets only the parent's levels. The handlers that its imports create are removed, or each record would be logged twice.

Sentry needs no handler, because it wraps ``Logger.callHandlers``. If it has seen a record in the child, where the exception
still exists, the parent calls its handlers directly.
"""

from __future__ import annotations

import json
import logging
import sys
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final

from tauraft import errors

MAIN: Final = "__mp_main__"  # the main module's name in the child
_SEEN: Final = "tauraft_seen_by_sentry"


def levels() -> dict[str, int]:
    """Return the level of each logger of this process."""
    return {logger.name: logger.level for logger in _loggers()}


def handle(fields: Mapping[str, Any]) -> None:
    """Pass a child's record to this process's handlers. A failing handler does not end the child."""
    try:
        record = logging.makeLogRecord(fields)
        if record.name == MAIN and MAIN not in logging.root.manager.loggerDict:
            record.name = "__main__"
        logger = logging.getLogger(record.name)
        deliver = partial(_handle_directly, logger) if vars(record).pop(_SEEN, False) else logger.handle
        if record.levelno > logging.root.manager.disable:
            deliver(record)
    except Exception:
        with suppress(OSError, ValueError):
            traceback.print_exc()


def _handle_directly(logger: logging.Logger, record: logging.LogRecord) -> None:
    filtered: object = not logger.disabled and logger.filter(record)
    if not filtered:
        return
    handlers = list(logger.handlers)
    while logger.propagate and logger.parent is not None:
        logger = logger.parent
        handlers += logger.handlers
    for handler in handlers or filter(None, [logging.lastResort]):
        if record.levelno >= handler.level:
            handler.handle(filtered if isinstance(filtered, logging.LogRecord) else record)


def _sentry_sees_records() -> bool:
    try:
        client = sys.modules["sentry_sdk"].get_client()
        return bool(client.transport and client.get_integration("logging"))
    except KeyError, AttributeError:  # Sentry is not in use, or is older than 2.0
        return False


class Forwarder(logging.Handler):
    """The child's only handler, which passes the fields of each record to ``send`` as JSON data."""

    def __init__(self, send: Callable[[object], object], parent_levels: Mapping[str, int]) -> None:
        super().__init__()
        self._send = send
        self._levels = {MAIN: parent_levels.get("__main__", logging.NOTSET), **parent_levels}

    def install(self) -> None:
        """Replace this process's logging configuration."""
        for logger in _loggers():
            logger.handlers, logger.propagate, logger.disabled = [], True, False
            # tauraft's own filter keeps handlers off the engine's thread. The parent applies all others.
            logger.filters = [one for one in logger.filters if getattr(one, "__module__", "") == "tauraft.util.logs"]
        for name, level in self._levels.items():
            if (logger := logging.getLogger(name)).level != level:
                logger.setLevel(level)
        logging.root.addHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        # ``LockLost`` is not caught, because SIGTERM raises it at any line, and only once.
        try:
            self.format(record)  # sets ``message`` and ``exc_text``
            is_structured = isinstance(record.msg, dict) and not record.args
            message = record.msg if is_structured else record.message
            fields = vars(record) | {"msg": message, "args": None, "exc_info": None, _SEEN: _sentry_sees_records()}
            self._send({name: _as_json(value) for name, value in fields.items()})
        except errors.LockLost:
            raise
        except Exception:
            self.handleError(record)


def _as_json(value: object) -> object:
    try:
        return json.loads(json.dumps(value, default=str))
    except TypeError, ValueError:
        return repr(value)


def _loggers() -> list[logging.Logger]:
    others = list(logging.root.manager.loggerDict.values())
    return [logging.root, *(one for one in others if isinstance(one, logging.Logger))]
