"""Describes which names, such as keys, locks and queues, a message or a watch touches (SAFETY 74).

Limited API tokens and the ``tauraft_authorize`` hook decide by these names. A message that declares nothing touches
every name, so a missing declaration never widens anybody's access. Declarations decide only whether a message is sent.
They have no effect on what it does, and are therefore not part of a plugin's digest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from tauraft.fsm.declarations.hints import own_annotations
from tauraft.fsm.declarations.options import MessageOptions

if TYPE_CHECKING:
    from tauraft.fsm import Message, Query


@dataclass(frozen=True, slots=True)
class Prefix:
    """Stands for all names that begin with ``text``, in the ``touches=`` of a listing or a bulk change."""

    text: str

    @classmethod
    def covering(cls, low: str, high: str | None) -> Prefix:
        """Return a prefix of all names with ``low <= name < high``. If ``high`` is None, there is no upper bound."""
        if high is None:
            return cls("")
        shared = _shared_length(low, high)
        if shared < len(low) and shared == len(high) - 1:
            # "a/" to "a0" covers only "a/". No name contains a surrogate, so the successor of U+D7FF is U+E000.
            code = ord(low[shared])
            if ord(high[shared]) == (0xE000 if code == 0xD7FF else code + 1):
                return cls(low[: shared + 1])
        return cls(low[:shared])


@dataclass(frozen=True, slots=True)
class Lookup:
    """Stands for names that only the cluster knows, in the ``touches=`` of a message that carries numbers instead.

    ``query(ids)`` must return a query whose answer has the names behind ``ids``, such as the queues of some claims. The
    message is sent after the query, so an id must never change its name. The answer may leave out an id that has ended
    for good. For an id that could be issued later, it must contain the empty string, which no prefix allows.
    """

    query: Callable[[tuple[int, ...]], Query[tuple[str, ...]]]
    ids: tuple[int, ...]


Touched: TypeAlias = str | Prefix | Lookup
Touches: TypeAlias = str | tuple[str, ...] | Callable[[Any], Iterable[Touched]]
EVERYTHING: Final = Prefix("")


def touched_by(message: Message[Any]) -> tuple[Touched, ...]:
    """Return what ``message`` itself touches, without the messages in its ``encoded_parts``."""
    declared = MessageOptions(type(message)).touches
    if declared is None:
        return (EVERYTHING,)
    found = declared(message)
    # A single string would be read as one name for each of its characters.
    touched = (found,) if isinstance(found, str) else tuple(found)
    for one in touched:
        if not isinstance(one, Touched):
            raise TypeError(f"touches= of {message.tag} must give str, Prefix or Lookup, got {type(one).__name__}")
    return touched


def touched_by_watch(key: object, low: object, high: object) -> str | Prefix:
    """Return what a watch of one ``key``, or else of the keys from ``low`` to before ``high``, touches.

    The name of a row is its key, or the first item of a key that is a tuple.
    """
    if key is not None:
        name = _name_in(key)
        return EVERYTHING if name is None else name
    first, last = _name_in(low), _name_in(high)
    if first is None or last is None:
        return EVERYTHING
    if isinstance(high, tuple):  # the range includes some rows of the name ``last``
        return first if first == last else Prefix(first[: _shared_length(first, last)])
    return Prefix.covering(first, last)


def reader_of(kind: type, touches: Touches) -> Callable[[Any], Iterable[Touched]]:
    """Turn the class option ``touches`` of the message class ``kind`` into a function. Raises ``TypeError``."""
    if callable(touches):
        return touches
    fields = (touches,) if isinstance(touches, str) else touches
    if not isinstance(fields, tuple):
        raise TypeError(f"touches= must be a field's name, a tuple of them or a function, got {type(fields).__name__}")
    known = {name for base in kind.__mro__ for name in own_annotations(base)}
    for name in fields:
        if name not in known:
            raise TypeError(f"touches= names the field {name!r}, but {kind.__name__} has no such field")
    return partial(_names_in_fields, fields)


def _names_in_fields(fields: tuple[str, ...], message: object) -> Iterator[Touched]:
    for field in fields:
        value = getattr(message, field)
        yield from value if isinstance(value, tuple) else (value,)


def _shared_length(one: str, other: str) -> int:
    differences = (place for place, pair in enumerate(zip(one, other, strict=False)) if pair[0] != pair[1])
    return next(differences, min(len(one), len(other)))


def _name_in(key: object) -> str | None:
    name = key[0] if isinstance(key, tuple) and key else key
    return name if type(name) is str else None
