"""Generates chains of plugin versions from a seed, and models their rows in plain dicts.

A ``Version`` is only data. ``build`` turns a chain into state machine classes, and ``Model`` interprets the same chain
without tauraft, one version at a time.

A key encodes a number. A row is a record of ints: a serial number that is unique in the whole plugin, a value, and any
fields that later versions have added.
"""

from collections import Counter
from dataclasses import dataclass, field, make_dataclass, replace
from functools import cache
from itertools import pairwise
from random import Random
from typing import NamedTuple

from tauraft.errors import Refused
from tauraft.fsm import FSM, Command, Index, Table, applies, migrates
from tauraft.fsm.declarations.attributes import own_indexes, own_tables

NAME = "test.chain"
NUMBERS = 16  # writes use the numbers below this; a merge moves rows to higher ones
KEYS = {
    int: (lambda number: number, lambda key: key),
    str: (lambda number: f"k{number}", lambda key: int(key[1:])),
    tuple[int, int]: (lambda number: (number % 3, -number), lambda key: -key[1]),
}
INDEX_VALUES = {
    "unique": lambda serial, value: serial,
    "plain": lambda serial, value: value % 4,
    "descending": lambda serial, value: -value,
    "partial": lambda serial, value: value if value % 2 else None,
}
TABLE_CHANGES = ("change", "rekey", "move", "merge", "filter", "total", "add field", "drop", "empty", "add table")


@dataclass(frozen=True)
class Write(Command[int], fsm=NAME):
    """Changes a row of the table that ``place`` selects, and answers with the version that did so.

    ``how`` is "put" or "delete", or one of two writes that are refused: "roll back", and "clash" with a unique index.
    """

    how: str
    place: int
    number: int
    serial: int
    value: int

    @property
    def is_refused(self):
        return self.how in ("roll back", "clash")


class Shape(NamedTuple):
    key: object
    added_fields: int = 0


class Step(NamedTuple):
    """One of ``TABLE_CHANGES``. ``other`` is the table that receives the rows or their total."""

    change: str
    table: str
    other: str = ""


@dataclass
class Version:
    number: int
    tables: dict[str, Shape]
    indexes: dict[str, tuple[str, str]] = field(default_factory=dict)  # the table, and a key of ``INDEX_VALUES``
    steps: list[Step] = field(default_factory=list)
    upgraded: str = ""  # the table to whose values an ``upgrade`` method adds the previous version's number of rows
    inherits: bool = False  # whether the class is a subclass of the previous version's

    @property
    def has_discards(self):
        """Whether a filter is declared with ``discards=``, and not with ``drops=``."""
        return self.number % 2 == 0


def draw_chain(random: Random, length: int) -> list[Version]:
    chain = [Version(1, {name: Shape(random.choice(list(KEYS))) for name in ("a", "b", "c")})]
    _draw_indexes(random, chain[0])
    while len(chain) < length:
        chain.append(draw_next(random, chain[-1]))
    return chain


def draw_next(random: Random, old: Version) -> Version:
    new = Version(old.number + 1, dict(old.tables), inherits=random.random() < 0.5)
    untouched = random.sample(list(old.tables), len(old.tables))
    for _ in range(random.randint(0, 3)):
        if untouched:
            _draw_step(random, new, untouched)
    new.indexes = {name: index for name, index in old.indexes.items() if index[0] in new.tables}
    _draw_indexes(random, new)
    new.upgraded = random.choice(list(new.tables)) if random.random() < 0.3 else ""
    return new


def _draw_step(random, version, untouched):
    tables, table, change = version.tables, untouched.pop(), random.choice(TABLE_CHANGES)
    shape, other = tables[table], f"t{version.number}_{len(version.steps)}"
    if change in ("merge", "drop") and not untouched:
        change = "move"
    match change:
        case "rekey":
            tables[table] = shape._replace(key=random.choice(list(KEYS)))
        case "move":
            tables[other] = tables.pop(table)
        case "merge":
            other = untouched.pop()
            del tables[table]
        case "total" | "add table":
            tables[other] = Shape(int)
        case "add field":
            tables[table] = shape._replace(added_fields=shape.added_fields + 1)
        case "drop":
            del tables[table]
    version.steps.append(Step(change, table, other))


def _draw_indexes(random, version):
    """Add, change or drop a few indexes."""
    for name in random.sample(("by_x", "by_y", "by_z"), random.randint(0, 2)):
        if version.indexes.pop(name, None) is None or random.random() < 0.6:
            version.indexes[name] = random.choice(list(version.tables)), random.choice(list(INDEX_VALUES))


def draw_write(random: Random, serial: int) -> Write:
    (how,) = random.choices(("put", "delete", "roll back", "clash"), (8, 2, 1, 1))
    return Write(how, random.randrange(60), random.randrange(NUMBERS), serial, random.randrange(100))


def features_of(chain: list[Version]) -> Counter[str]:
    """Count the kinds of change in a chain."""
    found = Counter[str]()
    for old, new in pairwise(chain):
        found.update(step.change for step in new.steps)
        found["upgrade method"] += bool(new.upgraded)
        found["add index"] += len(new.indexes.keys() - old.indexes.keys())
        found["drop index"] += len(old.indexes.keys() - new.indexes.keys())
        found["change index"] += sum(old.indexes.get(name, index) != index for name, index in new.indexes.items())
    return found


class Model:
    """The rows that a plugin must have, as ``{table: {number: row as a tuple}}``."""

    def __init__(self, chain: list[Version]):
        self._chain, self.version = chain, chain[0]
        self.rows = {name: {} for name in self.version.tables}

    def write(self, write: Write, version: int):
        self.upgrade_to(version)
        table = sorted(self.rows)[write.place % len(self.rows)]
        if write.how == "put":
            self.rows[table][write.number] = self._padded(table, (write.serial, write.value))
        else:
            self.rows[table].pop(write.number, None)

    def _padded(self, table, row):
        return (*row[:2], *(100 + place for place in range(self.version.tables[table].added_fields)))

    def upgrade_to(self, number: int):
        assert number >= self.version.number, "the plugin has gone back to an earlier version"
        for version in self._chain[self.version.number : number]:
            self.version = version
            count = sum(map(len, self.rows.values()))
            for step in self.version.steps:
                self._take(step, self.version.number)
            if table := self.version.upgraded:
                self.rows[table] = {key: (row[0], row[1] + count) for key, row in self.rows[table].items()}
            for table, rows in self.rows.items():
                self.rows[table] = {key: self._padded(table, row) for key, row in rows.items()}

    def _take(self, step, version):
        tables, rows = self.rows, self.rows[step.table]
        match step.change:
            case "change":
                tables[step.table] = {key: (row[0], 3 * row[1] + version) for key, row in rows.items()}
            case "rekey":
                tables[step.table] = {key ^ 5: row for key, row in rows.items()}
            case "move":
                tables[step.other] = tables.pop(step.table)
            case "merge":
                tables[step.other] |= {key + (NUMBERS << version): row for key, row in tables.pop(step.table).items()}
            case "filter":
                tables[step.table] = {key: row for key, row in rows.items() if row[1] % 3}
            case "total":
                total = _serial_of_total(step), sum(row[1] for row in rows.values())
                tables[step.other] = {0: total} if rows else {}
            case "drop":
                del tables[step.table]
            case "empty":
                tables[step.table] = {}
            case "add table":
                tables[step.other] = {}

    def check(self, fsm: FSM):
        """Compare all rows and indexes with those of the running state machine."""
        self.upgrade_to(fsm.version)
        version, tables = self.version, own_tables(fsm)
        expected = {
            table: {KEYS[version.tables[table].key][0](number): row for number, row in rows.items()}
            for table, rows in self.rows.items()
        }
        found = {name: {key: tuple(vars(row).values()) for key, row in table.items()} for name, table in tables.items()}
        # A subclass inherits the declaration of a table that an earlier version has dropped, but none of its rows.
        assert {name: rows for name, rows in found.items() if rows or name in expected} == expected, version
        assert own_indexes(fsm).keys() == version.indexes.keys(), version
        for name, (table, kind) in version.indexes.items():
            values = {key: INDEX_VALUES[kind](*row[:2]) for key, row in expected[table].items()}
            rebuilt = sorted((value, key) for key, value in values.items() if value is not None)
            assert list(own_indexes(fsm)[name].entries) == rebuilt, (name, version)
            looked_up = [(key, tuple(vars(row).values())) for key, row in getattr(fsm, name).range()]
            assert looked_up == [(key, expected[table][key]) for _, key in rebuilt], (name, version)


def _serial_of_total(step):
    return -int(step.other[1:])  # writes have positive serial numbers


def build(chain: list[Version]) -> list[type[FSM]]:
    """Return a state machine class for each version."""
    classes = []
    for old, version in zip([None, *chain], chain, strict=False):
        classes.append(draft_of(version, old, classes[-1] if classes else None).define())
    return classes


@cache
def _row_type(added_fields):
    added = [(f"added_{place}", int, 100 + place) for place in range(added_fields)]
    return make_dataclass(f"Row{added_fields}", [("serial", int), ("value", int), *added], frozen=True)


@cache
def _index(name, table, kind):
    """Return the same object for an unchanged index, as a subclass inherits it."""
    return Index(table, lambda row: INDEX_VALUES[kind](row.serial, row.value), unique=kind == "unique")


@dataclass
class Draft:
    """The parts of a version's class statement."""

    number: int
    bases: list[type]
    body: dict[str, object]
    drops: list[str]

    def define(self) -> type[FSM]:
        options = {"name": NAME, "version": self.number, "drops": tuple(self.drops)}
        return type(f"Version{self.number}", tuple(self.bases), self.body, **options)


def draft_of(version, old, previous):
    hints = {name: (shape.key, _row_type(shape.added_fields)) for name, shape in version.tables.items()}
    annotations = {name: Table[hint] for name, hint in hints.items()}
    body = {"__annotations__": annotations, "__module__": __name__, "write": _write_handler(version)}
    for name, (table, kind) in version.indexes.items():
        annotations[name], body[name] = Index[(int, *hints[table])], _index(name, table, kind)
    drops = [step.table for step in version.steps if step.change in ("drop", "empty")]
    drops += [step.table for step in version.steps if step.change == "filter" and not version.has_discards]
    for place, step in enumerate(version.steps):
        if step.change in ("change", "rekey", "move", "merge", "filter", "total"):
            body[f"migrate_{version.number}_{place}"] = _migration(step, version, old, previous)
    if version.inherits:
        drops += [step.table for step in version.steps if step.change in ("move", "merge")]
        drops += sorted(old.indexes.keys() - version.indexes.keys())
    elif previous is not None:
        drops += sorted(previous.table_hints.keys() - old.tables.keys())  # it has inherited tables that were dropped
    if version.upgraded or (version.inherits and previous.upgrade is not FSM.upgrade):
        body["upgrade"] = _upgrade_method(version, previous)
    return Draft(version.number, [previous if version.inherits else FSM], body, drops)


def _write_handler(version):
    @applies(Write)
    def write(self, command, context):
        name = sorted(version.tables)[command.place % len(version.tables)]
        shape, table = version.tables[name], getattr(self, name)
        key, row = KEYS[shape.key][0](command.number), _row_type(shape.added_fields)(command.serial, command.value)
        if command.how == "delete":
            table.pop(key, None)
            return version.number
        taken = [other.serial for other_key, other in table.items() if other_key != key]
        if command.how == "clash" and taken and (name, "unique") in version.indexes.values():
            table[key] = replace(row, serial=taken[0])
            return version.number
        table[key] = row
        if command.is_refused:
            raise Refused("rolled-back", "this write must leave no trace")
        return version.number

    return write


def _migration(step, version, old, previous):
    target = step.other if step.change in ("move", "merge") else step.table
    number_of, key_of = KEYS[old.tables[step.table].key][1], KEYS[version.tables[target].key][0]
    row_type = _row_type(version.tables[target].added_fields)

    @migrates(previous, step.table, into=target, discards=step.change == "filter" and version.has_discards)
    def migrate(self, key, row, context):
        number, value = number_of(key), row.value
        match step.change:
            case "change":
                value = 3 * value + version.number
            case "rekey":
                number ^= 5
            case "merge":
                number += NUMBERS << version.number
            case "filter" if value % 3 == 0:
                return None
            case "total":
                totals = getattr(self, step.other)
                totals[0] = _row_type(0)(_serial_of_total(step), value + (totals[0].value if totals else 0))
        return key_of(number), row_type(row.serial, value)

    return migrate


def _upgrade_method(version, previous):
    def upgrade(self, from_version, context):
        if version.upgraded:
            count, table = sum(map(len, context.read(previous).tables())), getattr(self, version.upgraded)
            for key, row in list(table.items()):
                table[key] = replace(row, value=row.value + count)

    return upgrade
