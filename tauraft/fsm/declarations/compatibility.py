"""Checks whether a changed plugin schema still reads the stored data correctly.

A *description* is a schema as plain data, without Python classes, so that the cluster can store it. It has everything that
determines how bytes are read: field names, their order, their defaults, and the names and values of enum members.

A description is a tree that mirrors the type. Each tree node (``node`` below) is a list that begins with its kind:

    ["scalar", name]                  ["tuple", [node, ...]]        ["union", {stored form: node}]
    ["any"]                           ["sequence", node]            ["tagged", {tag: node}]
    ["literal", [value, ...]]         ["set", node]                 ["record", [[name, node, default], ...]]
    ["enum", {name: value}]           ["mapping", key, value]       ["message", {name: [node, default]}]
    ["custom", name, node]

Values and defaults are encoded as msgpack, and a field without a default has None. Replicas merge descriptions while they
apply the log, so this format and the result of ``merge`` change only with a cluster level.

Two versions of a plugin's package can have the same state machine version, and run side by side during a rolling
upgrade. Their schemas may differ only by additions; see ``merge``. A new state machine version must be able to read
everything that the previous state machine version could store; see ``check_readable``.
"""

from __future__ import annotations

from functools import lru_cache, reduce
from itertools import zip_longest
from operator import or_
from typing import Any, TypeAlias

from tauraft.fsm.codecs.codec import codec_of
from tauraft.fsm.codecs.record_codec import REQUIRED, packed_default
from tauraft.fsm.codecs.unions import STORED_AS, stored_value
from tauraft.fsm.packing import pack_bytes, unpack_bytes
from tauraft.fsm.schema import (
    Custom,
    Enumeration,
    Field,
    FixedTuple,
    Map,
    OneOf,
    Record,
    Repeated,
    Scalar,
    Schema,
    Union,
)

Node: TypeAlias = list[Any]


class Incompatible(Exception):
    """Raised when a changed type would misread stored data. The message names the field and the difference."""


@lru_cache(maxsize=8_192)
def describe(schema: Schema) -> Node:
    """Return the description of a schema. The result is shared, so do not modify it."""
    match schema:
        case Scalar():
            return ["scalar", schema.name]
        case Record():
            return ["record", [[field.name, describe(field.schema), _default(field)] for field in schema.fields]]
        case Union(tags=None):
            return ["union", _sorted({_label(node): node for node in map(describe, schema.parts)})]
        case Union():
            return ["tagged", _sorted(dict(zip(schema.tags or (), map(describe, schema.parts), strict=True)))]
        case OneOf():
            return ["literal", sorted({pack_bytes(stored_value(value)) for value in schema.values})]
        case Enumeration():
            return ["enum", _sorted({name: pack_bytes(value) for name, value in schema.members.items()})]
        case FixedTuple():
            return ["tuple", list(map(describe, schema.parts))]
        case Repeated():
            return ["set" if schema.spelling == "frozenset" else "sequence", describe(schema.item)]
        case Map():
            return ["mapping", describe(schema.key), describe(schema.value)]
        case Custom():
            return ["custom", schema.name, describe(schema.stored)]
    return ["any"]


def describe_message(schema: Record) -> Node:
    """Return the description of a message, whose fields are stored by name and may be in any order."""
    return ["message", _sorted({field.name: [describe(field.schema), _default(field)] for field in schema.fields})]


def merge(stored: Node, new: Node, path: str) -> Node:
    """Merge two descriptions of one type, keeping the fields and enum members that either of them adds.

    Raises ``Incompatible`` if the descriptions contradict each other.
    """
    return _Comparison(may_lack=True).merge(stored, new, path)


def check_readable(stored: Node, new: Node, path: str) -> None:
    """Raise ``Incompatible`` unless all data written with the type ``stored`` is read correctly as the type ``new``."""
    _Comparison(may_lack=False).merge(stored, new, path)


def why_unreadable(node: Node, value: Any, path: str, flags: frozenset[str]) -> str:
    """Name the first field or value in ``value`` that the type ``node`` lacks, or return an empty string.

    ``value`` is in its stored form, and was written with a type that may have additions (see ``merge``). ``flags``
    has the names of that type's ``Flag`` members, because a description does not say which enums can be combined.
    """
    parts: list[tuple[Node, Any, str]] = []
    match node, value:
        case ["message", known], dict():
            if added := sorted(value.keys() - known.keys()):
                return f"the field {path}.{added[0]}"
            parts = [(known[name][0], part, f"{path}.{name}") for name, part in value.items()]
        case ["record", known], list():
            if len(value) > len(known):
                return f"field {len(value)} of {path}"
            parts = [(one[1], part, f"{path}.{one[0]}") for one, part in zip(known, value, strict=False)]
        case ["tuple", known], list():
            parts = [(one, part, path) for one, part in zip(known, value, strict=False)]
        case ["sequence" | "set", item], list():
            parts = [(item, part, path) for part in value]
        case ["mapping", key, item], dict() | list():
            pairs = value.items() if isinstance(value, dict) else value
            parts = [(one, part, path) for pair in pairs for one, part in zip((key, item), pair, strict=False)]
        case ["custom", _, stored], _:
            parts = [(stored, value, path)]
        case ["tagged", known], [str(tag), part] if tag in known:
            parts = [(known[tag], part, f"{path}.{tag}")]
        case _ if not _has_value(node, value, flags):
            return f"the value {value!r:.50} of {path}"
    return next(filter(None, (why_unreadable(*part, flags) for part in parts)), "")


def _has_value(node: Node, value: Any, flags: frozenset[str]) -> bool:
    match node:
        case ["union", known]:
            return any(not why_unreadable(one, value, "", flags) for one in known.values())
        case ["tagged", known]:
            return value is None and any(_has_value(one, None, flags) for one in known.values())
        case ["enum", known] if type(value) is int and flags.issuperset(known):
            return not value & ~reduce(or_, map(unpack_bytes, known.values()), 0)
        case ["enum", known]:
            return pack_bytes(value) in known.values()
        case ["literal", known]:
            return pack_bytes(value) in known
    return node == ["any"] or ("None" if value is None else type(value).__name__) in _forms(node)


class _Comparison:
    """Compares a stored schema with a new one, field by field.

    With ``may_lack``, the new schema is allowed to lack fields or enum members that the stored schema has.
    """

    def __init__(self, *, may_lack: bool) -> None:
        self._may_lack = may_lack

    def merge(self, stored: Node, new: Node, path: str) -> Node:
        if stored == new:
            return stored
        if "union" in (stored[0], new[0]) and "tagged" not in (stored[0], new[0]):
            return ["union", self._union(_members(stored), _members(new), path)]
        match stored, new:
            case ["record", before], ["record", after]:
                return ["record", self._record(before, after, path)]
            case ["message", before], ["message", after]:
                return ["message", self._message(before, after, path)]
            case ["enum", before], ["enum", after]:
                return ["enum", self._enum(before, after, path)]
            case ["tagged", before], ["tagged", after]:
                return ["tagged", self._alternatives(before, after, path)]
            case ["literal", before], ["literal", after]:
                for value in sorted(set(before) - set(after)):
                    self._removed(path, f"the value {_shown(value)}")
                return ["literal", sorted({*before, *after})]
            case ["tuple", before], ["tuple", after] if len(before) == len(after):
                pairs = enumerate(zip(before, after, strict=True))
                return ["tuple", [self.merge(one, other, f"{path}[{place}]") for place, (one, other) in pairs]]
            case [("sequence" | "set") as kind, before], [other_kind, after] if kind == other_kind:
                return [kind, self.merge(before, after, path)]
            case ["mapping", old_key, before], ["mapping", key, after] if (old_key == _STR) == (key == _STR):
                return ["mapping", self.merge(old_key, key, f"{path} (keys)"), self.merge(before, after, path)]
            case ["custom", old_name, before], ["custom", name, after] if old_name == name:
                return ["custom", name, self.merge(before, after, path)]
        raise Incompatible(f"{path} was {_said(stored)} and is now {_said(new)}")

    def _removed(self, path: str, what: str) -> None:
        if not self._may_lack:
            raise Incompatible(f"{path} no longer has {what}")

    def _record(self, stored: list[Any], new: list[Any], path: str) -> list[Any]:
        merged = []
        for place, (before, after) in enumerate(zip_longest(stored, new), 1):
            if before is not None and after is not None and before[0] != after[0]:
                raise Incompatible(f"field {place} of {path} was {before[0]!r} and is now {after[0]!r}")
            name = (before or after)[0]
            merged.append([name, *self._field(before and before[1:], after and after[1:], path, name)])
        return merged

    def _message(self, stored: dict[str, Any], new: dict[str, Any], path: str) -> dict[str, Any]:
        return {name: self._field(stored.get(name), new.get(name), path, name) for name in sorted({*stored, *new})}

    def _field(self, before: list[Any] | None, after: list[Any] | None, path: str, name: str) -> list[Any]:
        """Merge two definitions of a field. Each is ``[type, default]``, or None if that schema lacks the field."""
        if before is None:
            assert after is not None
            if after[1] is None:
                raise Incompatible(f"{path} has the new field {name!r} without a default")
            return after
        if after is None:
            if before[1] is None or not self._may_lack:
                raise Incompatible(f"{path} no longer has the field {name!r}")
            return before
        node = self.merge(before[0], after[0], f"{path}.{name}")
        if before[1] is not None and after[1] is None:
            self._removed(f"{path}.{name}", f"its default {_shown(before[1])}")
        elif before[1] is not None and before[1] != after[1]:
            raise Incompatible(f"the default of {path}.{name} was {_shown(before[1])} and is now {_shown(after[1])}")
        return [node, before[1] or after[1]]

    def _enum(self, stored: dict[str, bytes], new: dict[str, bytes], path: str) -> dict[str, bytes]:
        for name, value in stored.items():
            if new.get(name, value) != value:
                raise Incompatible(f"the value of {name} in {path} was {_shown(value)} and is now {_shown(new[name])}")
        for value in dict.fromkeys(stored.values()):
            before, after = ([name for name in members if members[name] == value] for members in (stored, new))
            if not after:
                self._removed(path, f"the enum member {before[0]}")
            # No name is shared, so the value's meaning has changed. A member that was only renamed keeps its old name
            # as an alias.
            elif set(before).isdisjoint(after):
                raise Incompatible(f"the value {_shown(value)} in {path} meant {before[0]} and now means {after[0]}")
        return _sorted(stored | new)

    def _union(self, stored: dict[str, Node], new: dict[str, Node], path: str) -> dict[str, Node]:
        """Merge two schemas of an untagged union, whose alternatives are distinguished by their msgpack type."""
        merged = dict(new)
        for label, before in stored.items():
            rivals = [label] if label in new else [one for one in new if _forms(new[one]) & _forms(before)]
            if not rivals:
                self._removed(path, f"the type {_said(before)}")
                merged[label] = before
            for rival in rivals:
                merged[rival] = self.merge(before, new[rival], path)
        for label in sorted(new.keys() - stored.keys()):
            for before in stored.values():
                if _label(before) in new and _forms(before) & _forms(new[label]):
                    raise Incompatible(
                        f"the union in {path} has the new type {_said(new[label])}, which is stored in the same form "
                        f"as {_said(before)}, so existing values could be decoded as the wrong type"
                    )
        return _sorted({_label(node): node for node in merged.values()})

    def _alternatives(self, stored: dict[str, Node], new: dict[str, Node], path: str) -> dict[str, Node]:
        merged = dict(new)
        for tag, before in stored.items():
            if tag in new:
                merged[tag] = self.merge(before, new[tag], f"{path}.{tag}")
            else:
                self._removed(path, f"the type {tag}")
                merged[tag] = before
        return _sorted(merged)


_STR: Node = ["scalar", "str"]


def _default(field: Field) -> bytes | None:
    packed = packed_default(field, codec_of(field.schema), level=3)
    return None if packed is REQUIRED else pack_bytes(packed)


def _sorted(named: dict[str, Any]) -> dict[str, Any]:
    return {name: named[name] for name in sorted(named)}


def _members(node: Node) -> dict[str, Node]:
    members: dict[str, Node] = node[1] if node[0] == "union" else {_label(node): node}
    return members


def _label(node: Node) -> str:
    """Return the key that identifies one alternative of an untagged union. It is unique within the union."""
    return f"{node[0]} {' '.join(sorted(_forms(node)))}"


def _forms(node: Node) -> set[str]:
    """Return the names of the msgpack types, such as "int" or "list", that values of the type ``node`` encode to."""
    match node:
        case ["scalar", name]:
            return {STORED_AS.get(name) or name}
        case ["enum", members]:
            return _forms(["literal", list(members.values())])
        case ["literal", values]:
            return {"None" if value is None else type(value).__name__ for value in map(unpack_bytes, values)}
        case ["mapping", key, _] if key == _STR:
            return {"dict"}
        case ["custom", _, stored]:
            return _forms(stored)
        case ["union", members]:
            return {form for member in members.values() for form in _forms(member)}
        case ["any"]:
            return {"any"}
    return {"list"}


def _shown(encoded: bytes) -> str:
    return f"{unpack_bytes(encoded)!r:.100}"


def _said(node: Node) -> str:
    """Return a short text for a type, for error messages."""
    match node:
        case ["scalar" | "custom", name, *_]:
            return str(name)
        case ["record", fields]:
            return f"a dataclass ({', '.join(field[0] for field in fields)})"
        case ["union", members]:
            return " | ".join(map(_said, members.values()))
        case ["tagged", members]:
            return " | ".join(members)
        case ["enum", members]:
            return f"an enum ({', '.join(members)})"
        case ["literal", values]:
            return f"Literal[{', '.join(map(_shown, values))}]"
        case ["tuple", items]:
            return f"tuple[{', '.join(map(_said, items))}]"
    return f"{node[0]}[{', '.join(map(_said, node[1:]))}]" if node[1:] else "Any"
