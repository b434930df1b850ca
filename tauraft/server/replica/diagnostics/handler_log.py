"""Writes the messages that handlers pass to ``context.log``, and throttles those of the queues and of cron.

The queues warn about single puts and dead letters, of which there may be thousands a second. Their state machine cannot
remember what it has logged without changing the replicated state, so the leader remembers it here.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

from tauraft.limits import SECOND_NS
from tauraft.server.replica.diagnostics import cron_warnings
from tauraft.util.logs import get_logger

THROTTLED_PLUGIN: Final = "tauraft.queues"
PERIOD_NS: Final = 3_600 * SECOND_NS
MAX_MESSAGES: Final = 100  # different messages in one period
DEAD_LETTERS: Final = " was dead-lettered, "  # These warnings are counted apart, so that others cannot hide them.


class HandlerLog:
    """Logs the messages of one replica's handlers. A throttled message is written at most once in each period."""

    def __init__(self, namespace: str | None, now_ns: Callable[[], int]) -> None:
        self._namespace, self._now_ns = namespace, now_ns
        self._dead_letters, self._others = _Period("dead letters"), _Period("queues")
        self._cron_warnings = cron_warnings.CronWarnings()

    def write(self, plugin: str, severity: int, message: str) -> None:
        if plugin == THROTTLED_PLUGIN:
            period = self._dead_letters if DEAD_LETTERS in message else self._others
            if not (message := period.admit(message, self._now_ns())):
                return
        elif plugin == cron_warnings.PLUGIN and severity == logging.WARNING:
            if (admitted := self._cron_warnings.admit(message, self._now_ns())) is None:
                severity = logging.DEBUG
            message = admitted or message
        get_logger(plugin).log(severity, "%s: %s", self._namespace, message)


class _Period:
    """The warnings about one ``subject`` that were written in the current period."""

    def __init__(self, subject: str) -> None:
        self._subject = subject
        self._written: set[str] = set()
        self._began_ns = 0

    def admit(self, message: str, now_ns: int) -> str:
        """Return the text to log for ``message``, or "" if it is omitted."""
        if not self._written or now_ns - self._began_ns >= PERIOD_NS:
            self._written, self._began_ns = set(), now_ns
        if message in self._written or len(self._written) == MAX_MESSAGES:
            return ""
        self._written.add(message)
        omitted = f"further warnings about {self._subject}" if len(self._written) == MAX_MESSAGES else "repeats"
        return f"{message} ({omitted} are not logged for up to an hour)"
