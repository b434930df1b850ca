"""Builds a small plugin around a type, for tests that try many types."""

from dataclasses import make_dataclass
from types import SimpleNamespace, new_class

from tauraft.fsm import FSM, Command, Query, Table, answers, applies

NAME = "acme.things"


def record(name, *fields, **options):
    return make_dataclass(name, fields, frozen=True, **options)


def message(name, base, *fields):
    return record(name, *fields, bases=(new_class(f"{name}Base", (base,), {"fsm": NAME, "tag": name}),))


def plugin_of(hint):
    """Return ``Things``, whose command ``Put`` stores a value of this type and whose query ``Get`` returns it."""
    put, get = message("Put", Command[hint], ("value", hint)), message("Get", Query[hint])

    class Things(FSM, name=NAME):
        rows: Table[str, hint]

        @applies(put)
        def store(self, command, context):
            self.rows["k"] = command.value
            return self.rows["k"]

        @answers(get)
        def load(self, query):
            return self.rows["k"]

    return SimpleNamespace(Things=Things, Put=put, Get=get)
