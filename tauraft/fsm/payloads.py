"""Encodes messages and their answers, for clients and replicas.

A payload is ``[fsm, tag, {field: value}]`` (docs/internals/log-and-disks.md); an answer is encoded by the type that its message
declares. So a client needs only the message's class, neither the FSM's class nor the plugin.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import fields as dataclass_fields, is_dataclass, replace
from enum import Enum
from functools import lru_cache
from typing import Any, cast, get_args, get_type_hints

from tauraft import errors
from tauraft.fsm import Message, answer_hint
from tauraft.fsm.checks import plain
from tauraft.fsm.codec import ValueCodec, compile_codec, message_codec, pack_bytes
from tauraft.limits import MAX_ANSWER_BYTES, MAX_COMMAND_BYTES


@lru_cache(maxsize=4096)
def _packer(kind: Any) -> tuple[str, str, Callable[[Any], Any]]:
    return kind.fsm, kind.tag, message_codec(kind).pack


@lru_cache(maxsize=4096)
def _answers(kind: Any) -> ValueCodec:
    return compile_codec(answer_hint(kind))


def encode_message(message: Message[Any]) -> bytes:
    """Raises ``TypeError`` if a field has another type than declared, and ``TooLarge``."""
    kind: Any = type(message)
    fsm, tag, pack = _packer(kind)
    try:
        fields = pack(message)
    except TypeError:
        fields = pack(_with_plain_fields(message))
    payload = pack_bytes([fsm, tag, fields])
    if len(payload) > MAX_COMMAND_BYTES:
        raise errors.TooLarge(
            f"{tag} has {len(payload)} bytes, at most {MAX_COMMAND_BYTES} fit one command; nothing was sent",
            option="command",
        )
    return payload


def _with_plain_fields(message: Message[Any]) -> Message[Any]:
    """The message with a plain str or int where a subclass of it was given (``checks.plain``). Fields that are declared as enums stay."""
    given, kind = cast(Any, message), cast(Any, type(message))
    changed: Message[Any] = replace(given, **{name: _plainly(getattr(given, name)) for name in _without_enums(kind)})
    return changed


@lru_cache(maxsize=4096)
def _without_enums(kind: Any) -> tuple[str, ...]:
    hints = get_type_hints(kind)
    return tuple(field.name for field in dataclass_fields(kind) if not _has_enum(hints[field.name], set()))


def _has_enum(hint: Any, seen: set[Any]) -> bool:
    if isinstance(hint, type) and issubclass(hint, Enum):
        return True
    if is_dataclass(hint) and hint not in seen:
        seen.add(hint)
        return any(_has_enum(part, seen) for part in get_type_hints(hint).values())
    return any(_has_enum(part, seen) for part in get_args(hint))


def _plainly(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_plainly, value))
    if isinstance(value, Mapping):
        return {_plainly(name): _plainly(part) for name, part in value.items()}
    if is_dataclass(value) and not isinstance(value, type):
        return replace(value, **{field.name: _plainly(getattr(value, field.name)) for field in dataclass_fields(value)})
    return plain(value)


def encode_answer(message: Message[Any], value: Any) -> bytes:
    """Raises ``TypeError`` if ``value`` is not of the type that ``message`` declares, and ``TooLarge``."""
    kind: Any = type(message)
    data = pack_bytes(_answers(kind).pack(value))
    return data if len(data) <= MAX_ANSWER_BYTES else check_answer(data)


def check_answer(data: bytes) -> bytes:
    """Raises ``TooLarge`` if an answer does not fit into a message. It must be refused when it is made: once stored, it could never be sent
    (SAFETY 38).
    """
    if len(data) > MAX_ANSWER_BYTES:
        raise errors.TooLarge(
            f"the answer would have {len(data)} bytes: the limit is {MAX_ANSWER_BYTES}; nothing changed: ask for less at once"
        )
    return data


def decode_answer(message: Message[Any], data: bytes) -> Any:
    """Raises ``CodecError`` if ``data`` is not of the type that ``message`` declares, because another version answered."""
    kind: Any = type(message)
    return _answers(kind).decode(data)
