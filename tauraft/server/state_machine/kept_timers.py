"""Keeps a due timer that this release of its plugin cannot read (SAFETY 118), or whose handler has failed (SAFETY 125).

A kept timer stays in the table of timers, so its plugin can still cancel or replace it. Its deadline is moved to a range
just before the end of time. The command ``RetryTimers`` makes those due that the leader can read and has not tried. It
also makes the ``@withdraws`` and ``@session_ended`` calls that were kept for the same reason (``notifications``).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from tauraft import errors
from tauraft.errors import CommandFailed, InvalidCommand, PluginSuspended
from tauraft.fsm.codecs.codec import names_of
from tauraft.fsm.tables.kept import needs_other_code
from tauraft.server.state_machine.notifications import Notifications
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.tables import ActiveVersion, TimerRow
from tauraft.server.state_machine.timers import END
from tauraft.server.state_machine.upgrades.plugin_schemas import has_message, is_editable
from tauraft.util.logs import get_logger

KEPT_NS: Final = END - (1 << 32)  # This leaves space for ``Timers.schedule`` to spread equal deadlines.
FAILED_NS: Final = END - (1 << 31)  # from here on, the timers were kept because their handlers failed
MAX_RETRIED: Final = 5_000  # by one command
_log: Final = get_logger("tauraft.plugins")


def why_set_aside(deadline_ns: int) -> str:
    """Return why a due timer was moved to this deadline on the cluster clock, or "" if the deadline is a real one."""
    if deadline_ns == END:
        return "postponed"  # its plugin is suspended or is being migrated
    return "failed" if deadline_ns >= FAILED_NS else "unreadable" if deadline_ns >= KEPT_NS else ""


class KeptTimers:
    """Its results depend on this process's code, so only a leader that prepares an entry may change the state with it."""

    def __init__(self, runner: Runner, notifications: Notifications) -> None:
        self._runner, self._system, self._notifications = runner, runner.system, notifications
        self._in_vain: set[tuple[str, str]] = set()  # see ``_tried``
        self._versions: tuple[ActiveVersion, ...] = ()
        self._logged: set[tuple[str, str]] = set()  # the commands for which a kept timer has been logged

    def __iter__(self) -> Iterator[TimerRow]:
        return (timer for _, timer in self._system.timers.range((KEPT_NS, 0), (END, 0)))

    def unreadable(self) -> Iterator[TimerRow]:
        return (timer for _, timer in self._system.timers.range((KEPT_NS, 0), (FAILED_NS, 0)))

    def failed(self) -> Iterator[TimerRow]:
        return (timer for _, timer in self._system.timers.range((FAILED_NS, 0), (END, 0)))

    def keep_if_unreadable(self, timer: TimerRow) -> bool:
        """Keep a timer that has just become due if it needs other code, and return whether it does."""
        if not is_editable(timer.fsm, self._runner.level) or not self._needs_other_code(timer.payload):
            return False
        self._schedule(timer, KEPT_NS)
        if (command := names_of(timer.payload)) not in self._logged:
            self._logged.add(command)
            with suppress(Exception):  # a faulty log handler must not interrupt an entry
                _log.warning(
                    "%s: the timer %.100r is due, but this release cannot read its command %s. Such timers are kept until "
                    "a release has that method and its parameters. To discard them, deploy one in which the method does nothing",
                    timer.fsm,
                    timer.key,
                    "/".join(command),
                )
        return True

    def keep_if_failed(self, timer: TimerRow, encoded_error: bytes) -> bool:
        """Keep a timer whose handler has raised, unless it has refused on purpose. Return whether it is kept."""
        if not is_editable(timer.fsm, self._runner.level):
            return False
        error = errors.decode(encoded_error)
        is_unreadable = needs_other_code(error)  # SAFETY 115
        if not is_unreadable and not isinstance(error, (CommandFailed, PluginSuspended)):
            return False
        self._tried().add((timer.fsm, timer.key))
        self._schedule(timer, KEPT_NS if is_unreadable else FAILED_NS)
        return True

    def readable(self) -> Iterator[TimerRow]:
        tried = self._tried()
        return (one for one in self if (one.fsm, one.key) not in tried and not self._needs_other_code(one.payload))

    def _tried(self) -> set[tuple[str, str]]:
        """Return the timers that have failed in this process since a plugin was last upgraded, suspended or resumed."""
        if (versions := tuple(self._system.manifest.values())) != self._versions:
            self._versions, self._in_vain = versions, set()
        return self._in_vain

    def has_any_to_retry(self) -> bool:
        return any(self.readable()) or bool(self._notifications.retriable())

    def retry(self) -> None:
        """Make the kept calls, and make the kept timers due that this process can read, in their original order."""
        self._notifications.retry_missed()
        for timer in list(islice(self.readable(), MAX_RETRIED)):
            self._schedule(timer, self._runner.now_ns)

    def _schedule(self, timer: TimerRow, at_ns: int) -> None:
        runner = self._runner
        runner.in_own_scope(partial(runner.timers.schedule, timer.fsm, timer.key, at_ns, timer.payload))

    def _needs_other_code(self, payload: bytes) -> bool:
        runner = self._runner
        try:
            name, tag = names_of(payload)
        except ValueError:
            return False  # a faulty plugin has put other bytes into a transaction
        try:
            message = runner.registry.decode(payload)
        except InvalidCommand:
            message = None
        fsm, stored = runner.fsms.get(name), self._system.schemas.get(name)
        if message is None or (fsm is not None and tag not in fsm.tags):
            # An upgrade begins a new stored schema, so a command that the new version has dropped is not in it.
            return is_editable(name, runner.level) and stored is not None and has_message(stored.schema, tag)
        return any(self._needs_other_code(part) for field in message.encoded_parts for part in getattr(message, field))
