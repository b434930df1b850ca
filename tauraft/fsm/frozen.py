"""The immutable mapping and set that tables hold. Both iterate in the same order in every process."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, NoReturn, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class FrozenMap(dict[K, V]):
    """A dict that cannot be modified. A ``Mapping`` in a row has this type, with its keys in canonical order.

    To change one, store a new mapping: ``{**row.prices, "tea": price}``.
    """

    __slots__ = ()

    def _refuse(self, *arguments: Any, **named: Any) -> NoReturn:
        raise TypeError("a mapping in a row cannot be modified; store a new row with {**mapping, key: value}")

    __setitem__ = __delitem__ = __ior__ = clear = pop = popitem = setdefault = update = _refuse

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))

    def __reduce__(self) -> tuple[Any, ...]:
        return FrozenMap, (dict(self),)


class OrderedFrozenSet(frozenset[K]):
    """A frozenset that iterates in the order in which it was given its items.

    A plain frozenset iterates in hash order, which differs between processes, so a handler that looped over one could
    give a different result on each member. Set operations such as ``|`` return a plain frozenset.
    """

    __slots__ = ("_items",)
    _items: tuple[K, ...]

    def __new__(cls, items: Iterable[K] = ()) -> OrderedFrozenSet[K]:
        ordered = tuple(dict.fromkeys(items))
        made = super().__new__(cls, ordered)
        made._items = ordered
        return made

    def __iter__(self) -> Iterator[K]:
        return iter(self._items)

    def __repr__(self) -> str:
        return f"frozenset({{{', '.join(map(repr, self._items))}}})" if self else "frozenset()"
