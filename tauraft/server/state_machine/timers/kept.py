"""Keeps a due timer that this release of its plugin cannot read (SAFETY 118), or whose handler has failed (SAFETY 125).

A kept timer stays in the table of timers, so its plugin can still cancel or replace it. Its deadline is moved to a range
just before the end of time. The command ``RetryTimers`` makes those due that the leader can read, unless they have failed
with the same code or are outdated. It also makes the ``@withdraws`` and ``@session_ended`` calls that were kept
(``notifications``).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import cache, partial
from hashlib import blake2b
from itertools import islice
from typing import Final

from tauraft import errors
from tauraft.errors import CommandFailed, InvalidCommand, PluginSuspended, TauraftError
from tauraft.fsm.codecs.codec import BAD_VALUE, names_of
from tauraft.fsm.declarations.fingerprints import fingerprint_of
from tauraft.fsm.tables.kept import needs_other_code
from tauraft.limits import MAX_KEY_BYTES
from tauraft.server.state_machine.notifications import Notifications
from tauraft.server.state_machine.runner import NOT_ACTIVE, Runner
from tauraft.server.state_machine.tables import MissingRow, TimerRow
from tauraft.server.state_machine.timers import END, FAILED_NS, KEPT_NS
from tauraft.server.state_machine.timers.kept_index import KeptIndex
from tauraft.server.state_machine.upgrades.plugin_schemas import has_message, is_editable
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

MAX_RETRIED: Final = 5_000  # by one command
MAX_MARKS: Final = 16  # in one timer's row
_SUSPENDED: Final = b"suspended"  # the code mark of a plugin that cannot run
_log: Final = get_logger("tauraft.plugins")


def why_set_aside(deadline_ns: int) -> str:
    """Return why a due timer was moved to this deadline on the cluster clock, or "" if the deadline is a real one."""
    if deadline_ns == END:
        return "postponed"  # its plugin is suspended or is being migrated
    return "failed" if deadline_ns >= FAILED_NS else "unreadable" if deadline_ns >= KEPT_NS else ""


class KeptTimers:
    """Its results depend on this process's code, so only a leader that prepares an entry may change the state with it."""

    def __init__(self, runner: Runner, notifications: Notifications) -> None:
        self._runner, self._system, self._notifications = runner, runner.state.system, notifications
        self._state = runner.state
        self.index = KeptIndex(self._system.timers)
        self._logged: set[tuple[str, str]] = set()  # the commands for which a kept timer has been logged

    def __iter__(self) -> Iterator[TimerRow]:
        return (timer for _, timer in self._system.timers.range((KEPT_NS, 0), (END, 0)))

    def keep_if_unreadable(self, timer: TimerRow) -> bool:
        """Keep a timer that has just become due if it needs other code, and return whether it does."""
        if not is_editable(timer.fsm, self._state.level) or not self._needs_other_code(timer.payload):
            return False
        self._schedule(timer, KEPT_NS)
        self._log_once(
            timer,
            "%s: the timer %.100r is due, but this release cannot read its command %s. Such timers are kept until "
            "a release has that method and its parameters. To discard them, deploy one in which the method does nothing",
        )
        return True

    def keep_if_outdated(self, timer: TimerRow) -> bool:
        """Keep a failed timer that has become outdated since it was made due again, and return whether it has."""
        if is_outdated := self.is_outdated(timer):
            self._schedule(timer, FAILED_NS)
        return is_outdated

    def is_outdated(self, timer: TimerRow) -> bool:
        """Return whether a timer failed on a missing row that exists now, and no operator has asked to fire it anyway."""
        if (missed := timer.missed) is None or (table := self._state.tables.find(missed.table)) is None:
            return False
        active = self._system.manifest.get(timer.fsm)
        if active is not None and active.resumed_at > missed.revision:
            return False
        try:
            return table.key_codec.decode(missed.key) in table.rows
        except BAD_VALUE:
            return False  # an upgrade has changed the type of the keys

    def keep_if_failed(self, timer: TimerRow, encoded_error: bytes) -> bool:
        """Keep a timer whose handler has raised, unless it has refused on purpose. Return whether it is kept."""
        if not is_editable(timer.fsm, self._state.level):
            return False
        error = errors.decode(encoded_error)
        is_unreadable = needs_other_code(error)  # SAFETY 115
        names = {*self._runner.trace.since_timer}
        if (lacking := self._runner.trace.lacking) and error.code in (InvalidCommand.code, NOT_ACTIVE):
            names |= lacking
            self._log_lacking(timer, error)
        elif not is_unreadable and not isinstance(error, (CommandFailed, PluginSuspended)):
            return False
        if isinstance(error, PluginSuspended):
            names.update(name for name in self._system.manifest if name == error.plugin)
        failed = replace(timer, missed=self._missing_row() or timer.missed)
        self._keep_failed(failed, names, KEPT_NS if is_unreadable else FAILED_NS)
        return True

    def keep_if_inactive(self, timer: TimerRow, error: TauraftError) -> bool:
        """Keep a timer whose command belongs to another plugin that cannot run it yet. Return whether it is kept."""
        name = names_of(timer.payload)[0]
        if not is_editable(timer.fsm, self._state.level) or name == timer.fsm or name in self._system.retired:
            return False
        self._log_lacking(timer, error)
        self._keep_failed(timer, {name}, FAILED_NS)
        return True

    def _log_lacking(self, timer: TimerRow, error: TauraftError) -> None:
        self._log_once(
            timer,
            "%s: the timer %.100r with the command %s needs another plugin (%s). Such timers are kept, and fire again "
            "when that plugin is activated, upgraded or resumed",
            error,
        )

    def _log_once(self, timer: TimerRow, text: str, *details: object) -> None:
        if (command := names_of(timer.payload)) not in self._logged:
            self._logged.add(command)
            with suppress(Exception):  # a faulty log handler must not interrupt an entry
                _log.warning(text, timer.fsm, timer.key, "/".join(command), *details)

    def _keep_failed(self, timer: TimerRow, names: set[str], at_ns: int) -> None:
        """Set a timer aside, with the code marks of the plugins ``names`` and of those in its earlier failures."""
        marks = [(name, self._code_mark(name)) for name in sorted({*names, *dict(timer.failed_with)})]
        # The earlier marks stay. Otherwise two releases that both fail would fire the timer at each change of leader.
        failed_with = (*(one for one in timer.failed_with if one not in marks), *marks)[-MAX_MARKS:]
        self._schedule(replace(timer, failed_with=failed_with), at_ns)

    def _missing_row(self) -> MissingRow | None:
        """Return the row on whose absence the last timer has failed, unless that timer had deleted the row itself."""
        runner, state = self._runner, self._state
        if runner.missed_key is None or (table := state.tables.find(runner.missed_key[0])) is None:
            return None
        try:
            (key,) = runner.missed_key[1]
            encoded = table.key_codec.encode(key)
        except BAD_VALUE:
            return None  # no row can have this key
        if key in table.rows or len(encoded) > MAX_KEY_BYTES:
            return None
        return MissingRow(table.name, encoded, state.revision)

    def _retriable(self) -> Iterator[TimerRow]:
        may_succeed = cache(self._may_succeed)
        return (
            one
            for one in self
            if may_succeed(one.failed_with) and not self.is_outdated(one) and not self._needs_other_code(one.payload)
        )

    def _may_succeed(self, failed_with: tuple[tuple[str, bytes], ...]) -> bool:
        """Return whether a plugin that took part in a timer's failures has been edited or resumed, and all can run."""
        marks = {name: self._code_mark(name) for name, _ in failed_with}
        return not marks or (_SUSPENDED not in marks.values() and not marks.items() <= set(failed_with))

    def _code_mark(self, name: str) -> bytes:
        """Return a value that changes when a plugin is edited, upgraded or resumed."""
        registry, active = self._runner.registry, self._system.manifest.get(name)
        if active is not None and active.suspended:
            return _SUSPENDED
        if active is None or is_bundled(name) or not registry.has(name, active.version):
            return b""
        fingerprint = fingerprint_of(registry.class_of(name, active.version))
        parts = active.version, active.resumed_at, fingerprint, registry.release_schema(name, active.version)
        return blake2b(repr(parts).encode(), digest_size=8).digest()

    def has_any_to_retry(self) -> bool:
        return any(self._retriable()) or bool(self._notifications.retriable())

    def retry(self) -> None:
        """Make the kept calls, and make the kept timers due that may succeed now, in their original order."""
        self._notifications.retry_missed()
        for timer in list(islice(self._retriable(), MAX_RETRIED)):
            self._schedule(timer, self._state.now_ns)

    def _schedule(self, timer: TimerRow, at_ns: int) -> None:
        runner, state = self._runner, self._state
        runner.in_own_scope(partial(state.timers.add, replace(timer, cluster_ns=0), at_ns))

    def _needs_other_code(self, payload: bytes) -> bool:
        runner, state = self._runner, self._state
        try:
            name, tag = names_of(payload)
        except ValueError:
            return False  # a faulty plugin has put other bytes into a transaction
        try:
            message = runner.registry.decode(payload)
        except InvalidCommand:
            message = None
        fsm, stored = state.fsms.get(name), self._system.schemas.get(name)
        if message is None or (fsm is not None and tag not in fsm.tags):
            # An upgrade begins a new stored schema, so a command that the new version has dropped is not in it.
            return is_editable(name, state.level) and stored is not None and has_message(stored.schema, tag)
        return any(self._needs_other_code(part) for field in message.encoded_parts for part in getattr(message, field))
