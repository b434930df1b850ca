"""Finds the watchers whose key or range of keys contains a changed key (docs/internals/watches.md).

Single keys are kept in a dict. Ranges are kept in an *interval tree*: an AVL tree that is ordered by the ranges' lower
bounds, in which each node also stores the highest upper bound of its subtree. A search skips every subtree that begins
above the key or ends below it.

With n different ranges, adding or removing a watcher takes O(log n) steps. A search takes O(log n) steps, plus at most
as many for each range that it finds. The widths of the ranges and the order of their arrival do not matter.

``watch_service`` decides what the watchers are sent.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Collection, Iterator
from typing import Any, Generic, NamedTuple, TypeVar

from tauraft.fsm.tables.kept import KeptKey

W = TypeVar("W")


class KeyRange(NamedTuple):
    """The keys from ``low`` up to but excluding ``high``, or only the key ``low`` if ``is_exact``.

    A bound of None leaves that side open.
    """

    low: Any
    high: Any
    is_exact: bool = False

    def holds(self, key: Any) -> bool:
        low, high, is_exact = self
        if is_exact:
            return bool(key == low)
        return (low is None or key >= low) and (high is None or key < high)

    @property
    def is_bounded(self) -> bool:
        """Whether this is a range, but not the whole table, so that ``holds`` depends on the order of the keys."""
        return not self.is_exact and (self.low is not None or self.high is not None)

    def may_hold(self, key: Any) -> bool:
        """Return what ``holds`` returns, or for a key that this code cannot decode, whether it may be in the range."""
        return key.may_lie_between(self.low, self.high) if type(key) is KeptKey and self.is_bounded else self.holds(key)


class WatchIndex(Generic[W]):
    """The watchers of one table. All bounds and keys must have that table's key type, so that they can be compared."""

    def __init__(self) -> None:
        self._keys_of: dict[W, KeyRange] = {}
        self._exact: dict[Any, dict[W, None]] = {}
        self._nodes: dict[KeyRange, _Node[W]] = {}
        self._root: _Node[W] | None = None

    def __len__(self) -> int:
        return len(self._keys_of)

    def __iter__(self) -> Iterator[W]:
        return iter(self._keys_of)

    def add(self, watcher: W, keys: KeyRange) -> None:
        """Add a watcher that is not in the index yet."""
        self._keys_of[watcher] = keys
        if keys.is_exact:
            self._exact.setdefault(keys.low, {})[watcher] = None
            return
        node = self._nodes.get(keys)
        if node is None:
            node = self._nodes[keys] = _Node(keys)
            self._root = _insert(self._root, node)
        node.watchers[watcher] = None

    def remove(self, watcher: W) -> None:
        keys = self._keys_of.pop(watcher)
        same = self._exact[keys.low] if keys.is_exact else self._nodes[keys].watchers
        del same[watcher]
        if same:
            return
        if keys.is_exact:
            del self._exact[keys.low]
        else:
            self._root = _delete(self._root, self._nodes.pop(keys))

    def find(self, keys: Collection[Any]) -> list[W]:
        """Return each watcher of at least one of ``keys`` once. ``keys`` must not contain duplicates.

        A search for many keys visits each range at most once, however many of the keys it holds.
        """
        found: list[W] = []
        if self._exact:
            for key in keys:
                found += self._exact.get(key, ())
        if self._root is not None:
            _search(self._root, sorted(keys), 0, found)
        return found


class _Node(Generic[W]):
    """One range and its watchers. ``reach`` is the highest upper bound in this subtree, or None if one is open."""

    __slots__ = ("height", "high", "left", "low", "order", "reach", "right", "watchers")

    def __init__(self, keys: KeyRange) -> None:
        self.low, self.high, self.reach = keys.low, keys.high, keys.high
        # The flags place the open bounds, so that None is never compared with a key.
        self.order = (keys.low is not None, keys.low, keys.high is None, keys.high)
        self.watchers: dict[W, None] = {}
        self.left: _Node[W] | None = None
        self.right: _Node[W] | None = None
        self.height = 1


def _search[W](node: _Node[W] | None, keys: list[Any], start: int, found: list[W]) -> None:
    """Append the subtree's watchers of the sorted ``keys``. The keys before ``start`` are below all of its ranges."""
    while node is not None and start < len(keys) and (node.reach is None or keys[start] < node.reach):
        _search(node.left, keys, start, found)
        if node.low is not None:
            start = bisect_left(keys, node.low, start)
        if start < len(keys) and (node.high is None or keys[start] < node.high):
            found += node.watchers
        node = node.right


# ---- the AVL tree: each of these functions returns the new root of the subtree that it has changed ----


def _insert[W](root: _Node[W] | None, node: _Node[W]) -> _Node[W]:
    if root is None:
        return node
    if node.order < root.order:
        root.left = _insert(root.left, node)
    else:
        root.right = _insert(root.right, node)
    return _balance(root)


def _delete[W](root: _Node[W] | None, node: _Node[W]) -> _Node[W] | None:
    assert root is not None
    if root is not node:
        if node.order < root.order:
            root.left = _delete(root.left, node)
        else:
            root.right = _delete(root.right, node)
        return _balance(root)
    if node.right is None:
        return node.left
    successor = node.right
    while successor.left is not None:
        successor = successor.left
    successor.right = _delete(node.right, successor)
    successor.left = node.left
    return _balance(successor)


def _balance[W](node: _Node[W]) -> _Node[W]:
    """Rotate if the heights of the node's subtrees differ by two, and bring ``height`` and ``reach`` up to date."""
    left, right = node.left, node.right
    lean = _height(left) - _height(right)
    if left is not None and lean > 1:
        if _height(left.left) < _height(left.right):
            node.left = _rotate_left(left)
        return _rotate_right(node)
    if right is not None and lean < -1:
        if _height(right.right) < _height(right.left):
            node.right = _rotate_right(right)
        return _rotate_left(node)
    return _refresh(node)


def _rotate_left[W](node: _Node[W]) -> _Node[W]:
    top = node.right
    assert top is not None
    node.right = top.left
    top.left = _refresh(node)
    return _refresh(top)


def _rotate_right[W](node: _Node[W]) -> _Node[W]:
    top = node.left
    assert top is not None
    node.left = top.right
    top.right = _refresh(node)
    return _refresh(top)


def _refresh[W](node: _Node[W]) -> _Node[W]:
    height, reach = 0, node.high
    for child in (node.left, node.right):
        if child is not None:
            height = max(height, child.height)
            if reach is not None and (child.reach is None or reach < child.reach):
                reach = child.reach
    node.height, node.reach = height + 1, reach
    return node


def _height[W](node: _Node[W] | None) -> int:
    return 0 if node is None else node.height
