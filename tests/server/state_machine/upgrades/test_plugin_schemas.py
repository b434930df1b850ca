"""Stored rows never change their meaning: a package or a version that would misread them is refused."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import MISSING, dataclass, field, fields, is_dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import partial, reduce
from operator import or_
from random import Random

import pytest

from tauraft.core.messages import SnapshotMeta
from tauraft.errors import CommandFailed, PluginMissing, Refused
from tauraft.fsm import FSM, Command, FrozenMap, Table, applies
from tauraft.fsm.tables.kept import UNREADABLE
from tauraft.protocol.system import Activate
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.apply import Machine
from tauraft.server.state_machine.batch import Item
from tauraft.server.state_machine.registry import Registry
from tauraft.server.state_machine.upgrades.rows import why_not_after
from tauraft.util.names import SYSTEM
from tests.fsm.plugins_of import NAME, message, plugin_of, record
from tests.primitives.harness import Harness

pytestmark = pytest.mark.untimed


def description(fsm):
    return Registry([fsm]).addition_to(NAME, fsm.version, None)


def running(plugin, *values, also=()):
    """Return a replica that has stored the plugin's schema, and then each of the values."""
    replica = Harness(plugin.Things, *also, activate=False)
    replica.system(Activate(NAME, 1, replica.registry.digest_of(NAME, 1)))
    replica.system(description(plugin.Things))
    for value in values:
        assert replica.open().run(plugin.Put(value)).value == value
    return replica


def restarted(replica, *plugins):
    """Restart the replica from a snapshot with each package in turn, and return the value that the last one reads."""
    machine = replica.machine
    for plugin in plugins:
        view = machine.freeze()
        rows = [row for rows in view.slices(100) for row in rows]
        view.close()
        machine = Machine(Registry([plugin.Things]))
        machine.load(SnapshotMeta(view.index, view.term, view.membership), view.extra, iter(rows))
    return machine.runner.answer(plugins[-1].Get())


def account(*names, quota=10):
    defaults = [(name, int, field(default=quota if name == "quota" else 0)) for name in names]
    return record("Account", ("owner", str), *defaults)


def state(names):
    return Enum("State", names)


@pytest.mark.parametrize(
    ("before", "after", "difference"),
    [
        (account("balance"), account("edits", "balance"), r"field 2 of .* was 'balance' and is now 'edits'"),
        (account("quota"), account("quota", quota=99), r"default of .*\.quota was 10 and is now 99"),
        (state("NEW SHIPPED"), state("NEW CANCELLED SHIPPED"), r"value of SHIPPED in .* was 2 and is now 3"),
        (state("NEW SHIPPED"), state("NEW CANCELLED"), r"value 2 in .* meant SHIPPED and now means CANCELLED"),
    ],
)
def test_an_incompatible_package_is_refused_with_the_difference_by_snapshot_and_by_log(before, after, difference):
    old, new = plugin_of(before), plugin_of(after)
    with pytest.raises(PluginMissing, match=difference):
        restarted(running(old), new)
    replaying = Harness(new.Things)
    index = replaying.machine.applied_index
    with pytest.raises(PluginMissing, match=difference):
        replaying.system(description(old.Things))
    assert replaying.machine.applied_index == index


def test_a_changed_default_of_a_command_is_refused_because_the_log_leaves_defaults_out():
    def adding(amount):
        add = message("Add", Command[None], ("amount", int, field(default=amount)))
        return type("Adder", (FSM,), {"add": applies(add)(lambda self, command, context: None)}, name=NAME)

    with pytest.raises(PluginMissing, match=r"default of command Add\.amount was 1 and is now 2"):
        Harness(adding(2)).system(description(adding(1)))


def test_an_enum_member_can_be_renamed_if_its_old_name_stays_as_an_alias():
    before, after = state({"SHIPPED": 1}), state({"DISPATCHED": 1, "SHIPPED": 1})
    assert restarted(running(plugin_of(before), before.SHIPPED), plugin_of(after)) is after.DISPATCHED


def test_an_added_field_is_remembered_and_the_package_without_it_still_runs():
    first, second, third = account(), account("quota"), account("quota", quota=99)
    replica = running(plugin_of(first), first("ada"))
    replica.system(description(plugin_of(second).Things))
    assert restarted(replica, plugin_of(first)) == first("ada")
    assert restarted(replica, plugin_of(second)) == second("ada", 10)
    with pytest.raises(PluginMissing, match="was 10 and is now 99"):
        restarted(replica, plugin_of(third))


def test_a_package_that_lacks_the_last_field_keeps_its_value():
    whole, lacking = account("quota"), account()
    replica = running(plugin_of(whole), whole("ada", 99))
    assert restarted(replica, plugin_of(lacking)) == lacking("ada")
    assert restarted(replica, plugin_of(lacking), plugin_of(whole)) == whole("ada", 99)


def test_a_member_with_an_incompatible_package_cannot_stop_the_others():
    good, bad = plugin_of(account("quota")), plugin_of(account("quota", quota=99))
    replica = Harness(good.Things)
    both = [replica.registry.encode(description(plugin.Things)) for plugin in (good, bad)]
    replica.commit([Item(0, 0, 0, 0, payload, None) for payload in both])
    assert replica.machine.system.schemas[NAME].schema == description(good.Things).schema


def test_an_added_post_init_does_not_change_stored_rows():
    def shout(self):
        object.__setattr__(self, "text", self.text.upper())

    before = record("Note", ("text", str))
    after = record("Note", ("text", str), namespace={"__post_init__": shout})
    assert restarted(running(plugin_of(before), before("quiet")), plugin_of(after)).text == "quiet"


def test_a_message_that_refuses_what_is_in_the_log_is_named_as_the_cause():
    is_late = []

    @dataclass(frozen=True)
    class Lend(Command[None], fsm=NAME):
        def __post_init__(self):
            if is_late:
                raise ValueError("the due date has passed")

    replica = Harness(type("Loans", (FSM,), {"lend": applies(Lend)(lambda self, command, context: None)}, name=NAME))
    entry = [Item(replica.open().id, 1, 0, 0, replica.registry.encode(Lend()), None)]
    is_late.append(True)
    with pytest.raises(PluginMissing, match=r"acme\.things/Lend: .* must not depend on a clock"):
        replica.commit(entry)


def next_version(plugin, hint):
    class Things2(plugin.Things, version=2):
        rows: Table[str, hint]

    return Things2


@pytest.mark.parametrize(("level", "active"), [(2, 2), (3, 1)])
def test_an_upgrade_that_swaps_fields_replays_at_level_2_and_is_refused_at_level_3(level, active):
    plugin = plugin_of(record("Span", ("low", int), ("high", int)))
    swapped = next_version(plugin, record("Span", ("high", int), ("low", int)))
    replica = Harness(plugin.Things, swapped, level=level)
    assert replica.machine.system.manifest[NAME].version == active
    assert "field 1 of rows was 'low' and is now 'high'" in why_not_after(swapped, plugin.Things)


Colour = state("RED")
Car = record("Car", ("colour", Colour | None, field(default=Colour.RED)), ("weight", float, field(default=0.0)))


@pytest.mark.parametrize(
    ("hint", "value"), [(Sequence[int] | None, (1,)), (tuple[Colour | None, float], (Colour.RED, 1.0)), (Car, Car())]
)
def test_a_write_that_failed_in_earlier_releases_fails_until_the_cluster_reaches_level_3(hint, value):
    write = message("Write", Command[None])

    class Things(FSM, name=NAME):
        rows: Table[str, hint]

        @applies(write)
        def store(self, command, context):
            self.rows["k"] = value

    replica = Harness(Things, level=2)
    with pytest.raises(CommandFailed):
        _ = replica.open().run(write()).value
    replica.system(Activate(SYSTEM, 3, levels.DIGEST))
    replica.open().run(write())
    assert replica.fsm(Things).rows["k"] == value


# The property test. A type is generated as plain data, so that it can be edited at a random place.

SCALARS = {
    int: (0, 7),
    str: ("", "7"),
    float: (0.0, 7.0),
    date: (date.min, date.max),
    Decimal: (Decimal(0), Decimal(7)),
}


@dataclass
class Type:
    kind: object  # a scalar, or one of the names in ``random_type``
    parts: list
    names: list  # of fields or enum members
    defaults: list  # for each field, the seed of its default, or None


def random_type(random, depth=0):
    kinds = ["record", "record", "enum", "optional", "union", "tuple", "sequence", "mapping"]
    kind = random.choice(kinds if depth == 0 else [*kinds, *SCALARS] if depth < 3 else ["enum", *SCALARS])
    count = {"record": 3, "union": 2, "tuple": 2, "optional": 1, "sequence": 1, "mapping": 1}.get(kind, 0)
    parts = [random_type(random, depth + 1) for _ in range(count)]
    return Type(kind, parts, random.sample("abcde", 3), [random.choice((None, 0, 1)) for _ in range(3)])


def edit(random, node):
    if node.parts and random.random() < 0.5:
        return edit(random, random.choice(node.parts))
    lists = [one for one in (node.parts, node.names, node.defaults) if len(one) > 1]
    place = random.randrange(len(node.names))
    match random.choice(("swap", "insert", "append", "append", "remove", "rename", "default", "retype", "widen")):
        case "swap":
            for one in lists:
                one[0], one[1] = one[1], one[0]
        case "insert" | "append" as how:
            for one, new in ((node.parts, random_type(random, 3)), (node.names, "z"), (node.defaults, 0)):
                one.insert(place if how == "insert" else len(one), new)
        case "remove":
            for one in lists:
                del one[place % len(one)]
        case "rename":
            node.names[place] = "y"
        case "default":
            node.defaults[place] = random.choice((None, 0, 1, 2))
        case "retype":
            vars(node).update(vars(random_type(random, 3)))
        case "widen":
            node.parts, node.kind = [Type(**vars(node))], "optional"
    return None


def build(node):
    """Return the type's hint, and a function that makes a random value of it."""
    if node.kind in SCALARS:
        values = SCALARS[node.kind]
        return node.kind, lambda random: random.choice(values)
    if node.kind == "enum":
        members = state(node.names)
        return members, lambda random: random.choice(list(members))
    hints, makers = zip(*map(build, node.parts), strict=True)
    match node.kind:
        case "optional":
            return hints[0] | None, lambda random: random.choice((None, makers[0](random), makers[0](random)))
        case "tuple":
            return tuple[hints], lambda random: tuple(make(random) for make in makers)
        case "sequence":
            return tuple[hints[0], ...], lambda random: (makers[0](random),)
        case "mapping":
            return Mapping[str, hints[0]], lambda random: FrozenMap(k=makers[0](random))
        case "union":
            classes = [record(name.upper(), ("value", hint)) for name, hint in zip(node.names, hints, strict=False)]
            pairs = list(zip(classes, makers, strict=True))
            return reduce(or_, classes), lambda random: (pair := random.choice(pairs))[0](pair[1](random))
    declared = [
        (name, hint) if seed is None else (name, hint, field(default=make(Random(seed))))
        for name, hint, make, seed in zip(node.names, hints, makers, node.defaults, strict=True)
    ]
    cls = record("Row", *declared, kw_only=True)
    named = list(zip(node.names, makers, node.defaults, strict=True))
    return cls, lambda random: cls(
        **{n: make(random) for n, make, seed in named if seed is None or random.random() < 0.5}
    )


def means_the_same(old, new, *, may_lack=False):
    """Compare by the names that the plugin's code uses. A field that only one side has must be at its default.

    With ``may_lack``, ``new`` may lack the last fields of ``old`` if they have defaults, as after a rollback (SAFETY 115).
    """
    compare = partial(means_the_same, may_lack=may_lack)
    if isinstance(old, Enum):
        return isinstance(new, Enum) and old.name == new.name
    if is_dataclass(old):
        if not is_dataclass(new) or type(old).__name__ != type(new).__name__:
            return False
        shared = vars(old).keys() & vars(new).keys()
        kept = {f.name for f in fields(old)[len(fields(new)) :] if may_lack and f.default is not MISSING}
        others = [
            getattr(one, f.name) == f.default for one in (old, new) for f in fields(one) if f.name not in shared | kept
        ]
        return all(others) and all(compare(getattr(old, name), getattr(new, name)) for name in shared)
    if isinstance(old, Mapping):
        return isinstance(new, Mapping) and compare(tuple(old.items()), tuple(new.items()))
    if isinstance(old, tuple):
        return isinstance(new, tuple) and len(old) == len(new) and all(map(compare, old, new))
    return type(old) is type(new) and old == new


def outcomes_of_a_change(seed):
    random = Random(seed)
    node = random_type(random)
    before, make = build(node)
    edit(random, node)
    after, _ = build(node)
    old, new, value = plugin_of(before), plugin_of(after), make(random)
    upgraded = next_version(old, after)
    replica = running(old, value, also=[upgraded])
    try:
        assert means_the_same(value, restarted(replica, new), may_lack=True), f"seed {seed}"
    except PluginMissing:
        yield "package refused"
    except Refused as refusal:  # the change looks like a rollback, so only the read of such a row fails
        if refusal.code != UNREADABLE:
            raise
        yield "package refused"
    else:
        assert restarted(replica, new, old) == value, f"seed {seed}"
        yield "package accepted"
    replica.system(Activate(NAME, 2, replica.registry.digest_of(NAME, 2)))
    assert means_the_same(value, replica.query(old.Get())), f"seed {seed}"
    yield "version accepted" if replica.machine.system.manifest[NAME].version == 2 else "version refused"


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [100, pytest.param(5_000, marks=[pytest.mark.soak, pytest.mark.timeout(600)])])
def test_a_random_schema_change_is_refused_or_every_row_keeps_its_meaning(seeds):
    outcomes = Counter(outcome for seed in range(seeds) for outcome in outcomes_of_a_change(seed))
    assert len(outcomes) == 4 and min(outcomes.values()) > seeds // 5, outcomes
