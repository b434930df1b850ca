"""Finds the work in flight that a plugin's next version would lose: timers, waiting commands and grants (SAFETY 65)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from tauraft.fsm import FSM, Table, Ticket
from tauraft.fsm.codecs.codec import names_of, pack_bytes
from tauraft.fsm.schema import Record, walk
from tauraft.fsm.tables.kept import KeptRow
from tauraft.protocol.delegation import Attempt
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.sessions.store import Session, Sessions
from tauraft.server.state_machine.tables import System
from tauraft.server.state_machine.timers import FAILED_NS
from tauraft.util.names import SYSTEM

_FAILED = "failed timers"


class NotYet(Exception):
    """The next version cannot become active now, for a reason that may pass. The leader tries it again later."""


def lacking_handlers(new: type[FSM], old: type[FSM]) -> set[str]:
    """Return the tags of the commands for which ``old`` has an ``@applies`` or ``@withdraws`` handler that ``new`` lacks."""
    return {
        kind.tag
        for kind in old.messages()
        if (old.command_handler(kind) and kind.tag not in new.tags)
        or (old.withdraw_handler(kind) and not new.withdraw_handler(kind))
    }


def check_readers(new: type[FSM], old: type[FSM], active: Iterable[FSM]) -> None:
    """Raise ``NotYet`` if another active plugin reads ``old`` with ``context.read``, and could not read ``new``."""
    for reader in active:
        if reader.fsm_name != old.fsm_name and issubclass(old, reader.reads) and not issubclass(new, reader.reads):
            raise NotYet(
                f"{reader.fsm_name} reads version {old.version}; install a version of {reader.fsm_name} that lists "
                f"{new.__name__} in reads="
            )


def check_commands(new: FSM, old: FSM, system: System, sessions: Sessions, registry: Registry) -> None:
    """Raise ``NotYet`` if a stored command of ``old`` has no handler in ``new``."""
    name, removed = old.fsm_name, lacking_handlers(type(new), type(old))
    if not removed:
        return
    found = Counter[tuple[str, str]]()
    starts = tuple(pack_bytes([name, tag, {}])[:-1] for tag in removed - new.tags)  # faster than decoding every timer
    for table in (system.timers, system.wall_timers, system.data_timers):
        for (deadline_ns, _), row in dict.items(table.rows):
            if row.payload.startswith(starts):
                has_failed = table is system.timers and deadline_ns >= FAILED_NS
                found[names_of(row.payload)[1], _FAILED if has_failed else "timers"] += 1
    for payload, what in _commands_apart_from_timers(system, sessions, registry):
        fsm, tag = names_of(payload)
        if fsm == name and tag in removed:
            found[tag, what] += 1
    if found:
        listed = ", ".join(f"{tag} ({what}: {count})" for (tag, what), count in sorted(found.items()))
        ending = ", and let them do nothing for a failed timer" if _FAILED in listed else ", or wait"
        raise NotYet(f"it has no handler for commands that are in flight: {listed}; keep those handlers{ending}")


def uses_of(name: str, tag: str, system: System, sessions: Sessions, registry: Registry) -> str:
    """Count the stored commands of this plugin and tag, as in "timers: 2". Return an empty string if there are none."""
    start = pack_bytes([name, tag, {}])[:-1]  # The command may also be a part of another, such as a transaction.
    tables = system.timers, system.wall_timers, system.data_timers
    stored = [(row.payload, "timers") for table in tables for row in table.values()]
    stored += _commands_apart_from_timers(system, sessions, registry)
    found = Counter(what for payload, what in stored if start in payload)
    return ", ".join(f"{what}: {count}" for what, count in sorted(found.items()))


def _commands_apart_from_timers(system: System, sessions: Sessions, registry: Registry) -> list[tuple[bytes, str]]:
    stored = [one for session in sessions for one in commands_of(session, registry)]
    stored += [(one.payload, "queue items") for row in system.attachments.values() for one in row]
    for calls in (system.missed_calls, system.postponed_calls):
        stored += [(call.payload, "withdrawals") for call in calls.values() if call.payload]
    return stored


def commands_of(session: Session, registry: Registry) -> Iterator[tuple[bytes, str]]:
    """Yield the encoded commands that a session may still withdraw, each with a description of its state."""
    for ticket in session.tickets.values():
        yield ticket.payload, "waiting callers"
    for answer in session.answers.values():
        payload = answer.undo
        if payload is not None and names_of(payload)[0] == SYSTEM:
            attempt = registry.decode(payload)
            payload = attempt.granted if isinstance(attempt, Attempt) else None
        if payload:
            yield payload, "unacknowledged answers"


def check_tickets(
    new: FSM, old: FSM, sessions: Sessions, answered: Collection[tuple[int, int]], max_rows: int | None
) -> None:
    """Raise ``NotYet`` if ``old`` has the ticket of a waiting command, and ``new`` has neither kept nor answered it.

    Nothing is checked if that would mean searching more than ``max_rows`` rows.
    """
    before, after = ([table for table in fsm.tables() if _has_tickets(table)] for fsm in (old, new))
    replaced = [table for table in before if not any(table is other for other in after)]
    if not replaced or (max_rows is not None and sum(map(len, (*replaced, *after))) > max_rows):
        return
    lost = _tickets(replaced) - _tickets(after) - set(answered)
    waiting = [
        session.tickets[sequence]
        for session_id, sequence in lost
        if (session := sessions.get(session_id)) is not None and sequence in session.tickets
    ]
    if waiting:
        found = Counter(names_of(ticket.payload)[1] for ticket in waiting)
        listed = ", ".join(f"{tag} (waiting callers: {count})" for tag, count in sorted(found.items()))
        raise NotYet(f"it would lose the tickets of {listed}; migrate the rows that hold them, or wait")


def _has_tickets(table: Table[Any, Any]) -> bool:
    return any(isinstance(node, Record) and node.cls is Ticket for _, node in walk(table.row_codec.schema, ""))


def _tickets(tables: list[Table[Any, Any]]) -> set[tuple[int, int]]:
    found = set()
    values: list[Any] = [row for table in tables for row in dict.values(table.rows)]
    while values:
        value = values.pop()
        if isinstance(value, Ticket):
            found.add((value.session, value.sequence))
        elif isinstance(value, KeptRow):
            values.append(value.value)
        elif isinstance(value, Mapping):
            values += [*value, *value.values()]
        elif isinstance(value, tuple | frozenset):
            values += value
        elif is_dataclass(value):
            values += [getattr(value, field.name) for field in fields(value)]
    return found
