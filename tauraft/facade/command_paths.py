"""Works out which parts of a command can run together, and which of them have run (SAFETY 80 and 81).

A transaction runs all its parts, a conditional one runs one of two branches, and both can be nested. A *path* is one
choice of branches. Nothing is known about the paths of a plugin's own command with ``encoded_parts``, so each of its
parts may or may not run. ``hold_commands.py`` decides what the parts mean for holds.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

from tauraft.fsm import Command, Message
from tauraft.fsm.options import MessageOptions
from tauraft.fsm.payloads import decode_answer, decode_own_part, kind_of_own_part
from tauraft.limits import MAX_PART_DEPTH


class Part(NamedTuple):
    """A message and the messages in it. ``writes`` says whether it may change anything apart from them."""

    payload: bytes
    writes: bool
    message: Message[Any] | None  # None unless it has branches
    branches: dict[str, list[Part]]  # by the name of their field


def parse(message: Message[Any], payload: bytes, depth: int = 0) -> Part:
    """Return the tree of ``message``, which is encoded as ``payload``."""
    branches = {
        field: [_parse_part(part, depth + 1) for part in getattr(message, field)] for field in message.encoded_parts
    }
    return Part(payload, _may_write(type(message)), message if branches else None, branches)


def payloads_in(part: Part) -> Iterator[bytes]:
    """Yield the payload of ``part`` and those of all messages in it."""
    yield part.payload
    for branch in part.branches.values():
        for inner in branch:
            yield from payloads_in(inner)


def may_have_run(part: Part, answer: bytes) -> Iterator[bytes]:
    """Yield each payload that may have run according to ``answer``."""
    yield part.payload
    if part.message is None:
        return
    if (branch_taken := MessageOptions(type(part.message)).branch_taken) is None:
        yield from payloads_in(part)
        return
    field, answers = branch_taken(decode_answer(part.message, answer))
    for inner, inner_answer in zip(part.branches[field], answers, strict=False):
        yield from may_have_run(inner, inner_answer)


def may_write_without(part: Part, fences: Collection[bytes], harmless: Collection[bytes]) -> bool:
    """Return whether some path writes although it runs none of ``fences``. A ``harmless`` part is no write."""
    if _always_runs(part, fences):
        return False
    if part.writes and part.payload not in harmless:
        return True
    return any(
        may_write_without(inner, fences, harmless) for branch in _branches_without(part, fences) for inner in branch
    )


def _always_runs(part: Part, fences: Collection[bytes]) -> bool:
    return part.payload in fences or (bool(part.branches) and not _branches_without(part, fences))


def _branches_without(part: Part, fences: Collection[bytes]) -> list[list[Part]]:
    """Return the branches of ``part`` that may run without any of ``fences``."""
    if part.message is None or MessageOptions(type(part.message)).branch_taken is None:
        return list(part.branches.values())
    return [branch for branch in part.branches.values() if not any(_always_runs(inner, fences) for inner in branch)]


def _parse_part(payload: bytes, depth: int) -> Part:
    kind = kind_of_own_part(payload)
    if kind is not None and not kind.encoded_parts:
        return Part(payload, _may_write(kind), None, {})
    message = decode_own_part(payload) if kind is not None and depth <= MAX_PART_DEPTH else None
    return Part(payload, True, None, {}) if message is None else parse(message, payload, depth)


def _may_write(kind: type[Message[Any]]) -> bool:
    return issubclass(kind, Command) and not MessageOptions(kind).only_reads
