"""Generates chains of versions whose last class is declared wrongly. The chain still says what the author meant.

Each mistake edits the draft of that class, or raises ``Inapplicable`` if the version has nothing to get wrong that way.
"""

from contextlib import suppress
from functools import cache

from tauraft.fsm import FSM, migrates
from tauraft.fsm.declarations.attributes import declared_indexes
from tauraft.fsm.declarations.migrations import marks_of
from tests.server.state_machine.upgrades.version_chains import build, draft_of, draw_chain, draw_next

MISTAKES = {}


class Inapplicable(Exception):
    pass


def chains_with(mistake, random):
    """Yield chains with their classes, without end."""
    while True:
        chain = draw_chain(random, random.randint(1, 3))
        classes = build(chain)
        for _ in range(30):  # drafts are much cheaper than classes
            last = draw_next(random, chain[-1])
            draft = draft_of(last, chain[-1], classes[-1])
            with suppress(Inapplicable):
                MISTAKES[mistake](draft, last, classes)
                yield [*chain, last], [*classes, draft.define()]
                break


def _mistake(edit):
    MISTAKES[edit.__name__] = edit
    return edit


def _require(condition):
    if not condition:
        raise Inapplicable


def _migration(draft, place=0):
    found = [(name, one) for name, value in draft.body.items() for one in marks_of(value)]
    _require(len(found) > place)
    return found[place]


def _redeclared(one, method, previous=None, discards=False):
    return migrates(previous or one.previous, one.source, into=one.target, discards=discards or one.discards)(method)


def _take_upgrade(draft, version):
    _require(version.upgraded and draft.bases[0].upgrade is FSM.upgrade)
    return draft.body.pop("upgrade")


@_mistake
def names_an_earlier_version(draft, version, earlier):
    name, one = _migration(draft)
    _require(len(earlier) > 1 and one.source in earlier[-2].table_hints)
    draft.body[name] = _redeclared(
        one, lambda self, key, row, context: one.method(self, key, row, context), earlier[-2]
    )


@_mistake
def static_migration(draft, version, earlier):
    name, one = _migration(draft)
    draft.body[name] = staticmethod(one.method)


@_mistake
def cached_migration(draft, version, earlier):
    name, one = _migration(draft)
    draft.body[name] = cache(one.method)


@_mistake
def undecorated_override(draft, version, earlier):
    name, one = _migration(draft)
    draft.bases.insert(0, type("Mixin", (), {name: one.method}))
    draft.body[name] = lambda self, key, row, context: one.method(self, key, row, context)


@_mistake
def two_migrations_with_one_name(draft, version, earlier):
    (name, one), (other_name, _) = _migration(draft), _migration(draft, 1)
    draft.bases.insert(0, type("Mixin", (), {name: one.method}))
    draft.body[name] = draft.body.pop(other_name)


@_mistake
def migration_yields(draft, version, earlier):
    name, one = _migration(draft)

    def migrate(self, key, row, context):
        yield one.method(self, key, row, context)

    draft.body[name] = _redeclared(one, migrate)


@_mistake
def forgets_to_return(draft, version, earlier):
    name, one = _migration(draft)
    _require(("filter", one.source) in [step[:2] for step in version.steps])

    def migrate(self, key, row, context):
        one.method(self, key, row, context)

    draft.body[name] = _redeclared(one, migrate)


@_mistake
def reads_a_later_table(draft, version, earlier):
    (name, one), (_, later) = _migration(draft), _migration(draft, 1)

    def migrate(self, key, row, context):
        is_orphan = getattr(context.read(earlier[-1]), later.source) and not getattr(self, later.target)
        return None if is_orphan else one.method(self, key, row, context)

    draft.body[name] = _redeclared(one, migrate, discards=True)


@_mistake
def drops_the_table_of_an_inherited_index(draft, version, earlier):
    indexes = declared_indexes(earlier[-1]).items()
    names = [name for name, one in indexes if one.table in draft.drops and draft.body.get(name) is one.declared]
    _require(version.inherits and names)
    del draft.body[names[0]], draft.body["__annotations__"][names[0]]


@_mistake
def async_upgrade(draft, version, earlier):
    meant = _take_upgrade(draft, version)

    async def upgrade(self, from_version, context):
        meant(self, from_version, context)

    draft.body["upgrade"] = upgrade


@_mistake
def upgrade_yields(draft, version, earlier):
    meant = _take_upgrade(draft, version)

    def upgrade(self, from_version, context):
        yield meant(self, from_version, context)

    draft.body["upgrade"] = upgrade


@_mistake
def decorated_async_upgrade(draft, version, earlier):
    async_upgrade(draft, version, earlier)
    inner = draft.body["upgrade"]
    draft.body["upgrade"] = lambda self, from_version, context: inner(self, from_version, context)


@_mistake
def misspelt_upgrade(draft, version, earlier):
    draft.body[("upgarde", "on_upgrade")[version.number % 2]] = _take_upgrade(draft, version)


@_mistake
def upgrade_in_the_last_base(draft, version, earlier):
    draft.bases.append(type("Mixin", (), {"upgrade": _take_upgrade(draft, version)}))
