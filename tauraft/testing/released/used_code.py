"""Selects the code that a class uses, as a small project that can be imported on its own.

The selection begins with the class, and grows until every name in it is defined. It works on source alone, and runs
nothing. It is as narrow as it safely can be, because the result is committed and must not contain the password that
stands beside a used constant. So it leaves out the unused statements of a module, the unused members of a plain class,
and the unused entries of a dict that is only read by literal keys.

A part that may be left out waits for an *event*, such as "the name FEE of the module settings is used".
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Hashable, Iterable, Sequence
from functools import cache, partial
from itertools import takewhile
from typing import Final

from tauraft.fsm import FSM
from tauraft.testing.released.effects import Effects
from tauraft.testing.released.modules import Hop, Module, Modules, blocks_of, header_of
from tauraft.testing.released.project import Source
from tauraft.testing.released.references import CALLED, NAMED, Key, Path, References, bindings_in, chain, last_name
from tauraft.testing.released.rendering import Selection, render
from tauraft.testing.released.texts import remove_docstrings, remove_error_texts

_BASE: Final = "<base>"  # ends the path of a base class whose members other code may call, as tauraft does a mixin's
_REFLECTS: Final = "reflects"
_MACHINE_REFLECTS: Final = "a state machine reads attributes of itself by computed names"
_DICT_METHODS: Final = frozenset(dir(dict))
# These decorators call no member of a class, and register no method.
_PLAIN_DECORATORS: Final = frozenset(
    {"dataclass", "final", "total_ordering", "property", "cached_property", "staticmethod", "classmethod", "cache"}
)

Place = tuple[str, str]  # a module, and a global name in it


class Untraceable(Exception):
    """The code reads a module in a way that does not show which of its values it uses."""


def used_code(
    source_of: Callable[[str], Source | None], roots: Sequence[Place], machines: Collection[Place]
) -> dict[str, Source]:
    """Return the code that the classes ``roots`` use, by module. ``machines`` are those classes and their bases."""
    selector = _Selector(Modules(source_of), machines, keeps_texts=False)
    selector.select(roots)
    if selector.reads_errors:  # The text of an error may end up in a row.
        selector = _Selector(Modules(source_of), machines, keeps_texts=True)
        selector.select(roots)
    return render(selector.selection)


class _Selector:
    def __init__(self, modules: Modules, machines: Collection[Place], *, keeps_texts: bool) -> None:
        self.selection = Selection()
        self.reads_errors = False
        self._modules, self._effects = modules, Effects(modules)
        self._machines, self._keeps_texts = machines, keeps_texts
        self._happened: set[Hashable] = set()
        self._waiting: dict[Hashable, list[Callable[[], object]]] = defaultdict(list)
        self._work: deque[Callable[[], object]] = deque()
        self._imports: dict[str, set[str]] = defaultdict(set)  # the modules that each imports in the copy
        self._changers: list[str] = []  # the modules with a kept statement that changes a used object
        self._passed_on: list[Module] = []  # the modules that are used as objects

    def select(self, roots: Sequence[Place]) -> None:
        for home, name in roots:
            self._reach("", [Hop(home, name, ())])
        while self._work or self._changers:
            self._work.popleft()() if self._work else self._import_for_effect(self._changers.pop())
        for module in self._passed_on if _REFLECTS in self._happened else ():
            unused = [
                name
                for name, statements in module.bindings.items()
                if not name.startswith("__")
                and any(isinstance(one, ast.Assign | ast.AnnAssign) for one in statements)
                and ("used", module.name, name) not in self._happened
            ]
            if unused:
                raise Untraceable(
                    f"it computes the names that it reads from the module {module.name}, so it may or may not use "
                    f"{', '.join(unused[:5])}. Name each value that it needs, for example in a dict"
                )

    # Events.

    def _happen(self, event: Hashable) -> bool:
        """Start the work that waits for ``event``, and return whether it has happened for the first time."""
        is_new = event not in self._happened
        self._happened.add(event)
        self._work += self._waiting.pop(event, ())
        return is_new

    def _when(self, events: Sequence[Hashable], work: Callable[[], object]) -> None:
        """Do ``work`` once all ``events`` have happened."""
        if not events:
            self._work.append(work)
        elif events[0] in self._happened:
            self._when(events[1:], work)
        else:
            self._waiting[events[0]].append(partial(self._when, events[1:], work))

    # Names.

    def _read(self, module: Module, nodes: Iterable[ast.AST]) -> References:
        found = References(nodes)
        for name, path in dict.fromkeys(found.names):
            self._use(module, name, path)
        for one, path in found.imported:
            self._reach(module.name, self._modules.follow_import(module, one, path))
            if isinstance(one[0], ast.Import):
                self._include(one[1].name)
        for attribute in sorted(found.attributes):
            self._happen(("attribute", attribute))
        if found.reflects:
            self._happen(_REFLECTS)
        self.reads_errors |= found.reads_errors
        return found

    def _use(self, module: Module, name: str, path: Path) -> None:
        if self._happen(("reference", module.name, name, path)):
            self._reach(
                module.name, [Hop(module.name, "", ())] if name == "*" else self._modules.follow(module, name, path)
            )

    def _reach(self, importer: str, hops: Iterable[Hop]) -> None:
        for hop in hops:
            module, place = self._include(hop.module), (hop.module, hop.name)
            self._imports[importer].add(hop.module)
            if hop.via is not None:
                assert module is not None
                self.selection.imported[hop.via].add(hop.name)
                self._keep(module, hop.via)
            elif hop.name:
                self._happen(("used", *place))
                self._note_access(place, hop.path)
                for statement in module.bindings.get(hop.name, ()) if module else ():
                    assert module is not None
                    if not isinstance(statement, ast.Import | ast.ImportFrom):
                        self._work.append(partial(self._keep, module, statement))
            elif module is not None and hop.path != (NAMED,) and module not in self._passed_on:
                self._pass_on(module)

    def _note_access(self, place: Place, path: Path) -> None:
        is_lookup = len(path) > 1 and path[-2] in ("get", "update") and isinstance(path[-1], Key)
        steps = (*path[:-2], path[-1]) if is_lookup else path
        for length in range(len(steps) + 1):
            self._happen(("part", *place, steps[:length]))
            if length == len(steps) or steps[length] in _DICT_METHODS:
                self._happen(("whole", *place, steps[:length]))
        self._happen(("access", *place, *path[:1]))  # without a path, the object itself is passed on
        if not path or path[0] in (CALLED, _BASE):
            self._happen(("exposed", *place))

    def _pass_on(self, module: Module) -> None:
        """Use the names of a module that other code may read from the module object."""
        self._passed_on.append(module)
        for name, statements in list(module.bindings.items()):
            use = partial(self._use, module, name, ())
            self._when([("attribute", name)], use)
            if any(isinstance(one, ast.FunctionDef | ast.ClassDef) for one in statements):
                self._when([_REFLECTS], use)

    # Modules.

    def _include(self, name: str) -> Module | None:
        """Add a module and its packages to the selection, at first without any statement."""
        module = self._modules.get(name)
        if module is not None and name not in self.selection.modules:
            self.selection.modules[name] = module
            if "." in name:
                self._include(name.rpartition(".")[0])
            self._work.append(partial(self._watch, module, is_included=True))
        return module

    def _watch(self, module: Module, *, is_included: bool) -> None:
        """Keep the statements of ``module`` that change a used object, and look for more in the modules it imports."""
        if self._happen(("watched", module.name)):
            for statement in module.statements:
                keep = partial(self._keep_effect, module, statement)
                for home, name, path, _ in self._effects.of(module, statement):
                    self._when_read((home, name), tuple(takewhile(lambda step: isinstance(step, Key), path)), keep)
                if isinstance(statement, ast.ClassDef) and statement.bases:
                    self._when([("attribute", "__subclasses__")], partial(self._watch_bases, module, statement))
        for statement in module.statements:
            if not isinstance(statement, ast.Import | ast.ImportFrom):
                continue
            alias = statement.names[0]
            origin = module.origin_of(statement) if isinstance(statement, ast.ImportFrom) else alias.name
            other = self._modules.get(origin) if is_included or _is_for_effect(module, alias) else None
            if other is not None and isinstance(statement, ast.ImportFrom):
                other = self._modules.get(f"{origin}.{alias.name}") or other
            if other is not None and other.name not in self.selection.importers:
                self.selection.importers[other.name] = (module, statement)
                self._work.append(partial(self._watch, other, is_included=False))

    def _watch_bases(self, module: Module, subclass: ast.ClassDef) -> None:
        for root, path in map(chain, subclass.bases):
            for home, base, _ in self._modules.definitions(module, getattr(root, "id", ""), path):
                if isinstance(base, ast.ClassDef) and (home.name, base.name) not in self._machines:
                    self._when([("used", home.name, base.name)], partial(self._keep_effect, module, subclass))

    def _keep_effect(self, module: Module, statement: ast.stmt) -> None:
        if isinstance(statement, ast.ClassDef):
            self._use(module, statement.name, ())
        self._keep(module, statement)
        self._include(module.name)
        self._changers.append(module.name)

    def _import_for_effect(self, name: str) -> None:
        """Let the copy import a module that changes a used object, if no use of its names does that."""
        imported = [""]
        for one in imported:
            imported += (self._imports[one] | {one.rpartition(".")[0]}).difference(imported)
        if name not in imported and name in self.selection.importers and self._happen(("imported", name)):
            importer, importing = self.selection.importers[name]
            self.selection.for_effect[importing] = name
            self._imports[importer.name].add(name)
            self._keep_surroundings(importer, importing)
            self._include(importer.name)
            self._changers.append(importer.name)

    # Statements.

    def _keep(self, module: Module, statement: ast.stmt) -> None:
        if statement in self.selection.kept:
            return
        self.selection.kept.add(statement)
        self._keep_surroundings(module, statement)
        if isinstance(statement, ast.Import):
            self._include(statement.names[0].name)
        elif blocks_of(statement):
            self._read(module, header_of(statement))
            for inner in module.statements if isinstance(statement, ast.For | ast.While) else ():
                if isinstance(inner, ast.Break | ast.Continue) and _is_inside(module, inner, statement):
                    self._keep(module, inner)
        elif not isinstance(statement, ast.ImportFrom):
            remove_docstrings(statement)
            if not self._keeps_texts:
                remove_error_texts(self._modules, module, statement)
            if isinstance(statement, ast.ClassDef):
                self._keep_class(module, statement)
            elif not self._keep_entries(module, statement):
                self._read(module, [statement])

    def _keep_surroundings(self, module: Module, statement: ast.stmt) -> None:
        if (parent := module.parents.get(statement)) is None:
            return
        self._keep(module, parent)
        if isinstance(parent, ast.Try) and statement not in parent.body:
            for attempt in parent.body:  # Whether these fail decides which clause runs.
                if isinstance(attempt, ast.Import | ast.Expr | ast.Raise) or (
                    isinstance(attempt, ast.ImportFrom) and not self._modules.get(module.origin_of(attempt))
                ):
                    self._keep(module, attempt)

    def _keep_entries(self, module: Module, statement: ast.stmt) -> bool:
        """Keep the used entries of ``NAME = {...}`` or the like. Return False for any other statement."""
        match statement:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), value=ast.expr() as value) if (
                _entries_of(value)
            ):
                self._read(module, [statement.annotation] if isinstance(statement, ast.AnnAssign) else [])
                self._keep_value(module, value, (module.name, name), ())
                return True
            case ast.Assign([ast.Name(name)], ast.Call() as call) | ast.AnnAssign(
                ast.Name(name), value=ast.Call() as call
            ) if fields := self._fields_of(module, call):
                self._read(module, [statement.annotation] if isinstance(statement, ast.AnnAssign) else [])
                self._keep_arguments(module, call, (module.name, name), fields)
                return True
        return False

    def _fields_of(self, module: Module, call: ast.Call) -> dict[str, bool]:
        """If ``call`` makes a plain dataclass from keywords, return whether each field has a default."""
        root, path = chain(call.func)
        match list(self._modules.definitions(module, getattr(root, "id", ""), path)):
            case [(home, ast.ClassDef(bases=[]) as kind, ())] if _is_plain(home, kind) and not call.args:
                fields = {last_name(one.target): bool(one.value) for one in kind.body if isinstance(one, ast.AnnAssign)}
                is_dataclass = "dataclass" in map(last_name, kind.decorator_list)
                has_own_init = "__init__" in bindings_in(kind.body)
                if is_dataclass and not has_own_init and all(one.arg in fields for one in call.keywords):
                    return fields
        return {}

    def _keep_arguments(self, module: Module, call: ast.Call, place: Place, fields: dict[str, bool]) -> None:
        """Keep the arguments of ``Settings(fee=3, password="...")`` whose fields some code may read."""
        self._read(module, [ast.Call(call.func, [], [])])
        for keyword in call.keywords:
            unused = self.selection.left_out if fields[keyword.arg or ""] else self.selection.blanked
            unused.add(keyword.value)

            def keep(keyword: ast.keyword = keyword, unused: set[ast.AST] = unused) -> None:
                unused.discard(keyword.value)
                self._read(module, [ast.Call(call.func, [], [keyword])])

            for event in (("attribute", keyword.arg), ("whole", *place, ()), _REFLECTS):
                self._when([event], keep)

    def _keep_value(self, module: Module, value: ast.expr, place: Place, path: Path) -> None:
        """Keep the value that ``path`` leads to from the global name at ``place``."""
        self.selection.left_out.discard(value)
        entries = _entries_of(value)
        if not entries or isinstance(value, ast.Call):
            self._read(module, [value.func if entries and isinstance(value, ast.Call) else value])
        for step, entry in entries:
            self.selection.left_out.add(entry)
            keep = cache(partial(self._keep_value, module, entry, place, (*path, step)))
            self._when_read(place, (*path, step), keep)

    def _when_read(self, place: Place, path: Path, work: Callable[[], object]) -> None:
        """Do ``work`` when the part at ``path`` is read, alone or as part of a larger one. It may be done twice."""
        self._when([("part", *place, path)], work)
        for length in range(len(path)):
            self._when([("whole", *place, path[:length])], work)

    def _keep_member(self, module: Module, part: ast.stmt, place: Place) -> None:
        """Keep a member of the class at ``place``."""
        if part not in self.selection.left_out:
            return
        self.selection.left_out.remove(part)
        found = self._read(module, [part])
        for name, _ in found.names:  # The body of a class can name its other members.
            self._happen(("access", *place, name))
        if isinstance(part, ast.FunctionDef):
            self._happen(("exposed", *place))
        if found.reflects_on_self:
            self._happen(_MACHINE_REFLECTS if place in self._machines else ("access", *place, _BASE))

    def _keep_class(self, module: Module, node: ast.ClassDef) -> None:
        place, is_plain = (module.name, node.name), _is_plain(module, node)
        is_machine = place in self._machines
        self._read(module, [*node.decorator_list, *node.keywords, *getattr(node, "type_params", ())])
        for base in node.bases:
            root, path = chain(base)
            if is_plain and isinstance(root, ast.Name):
                self._use(module, root.id, (CALLED,))
                self._when([("access", *place)], partial(self._use, module, root.id, ()))
                self._when([("access", *place, _BASE)], partial(self._use, module, root.id, (_BASE,)))
            elif isinstance(root, ast.Name) and not any(isinstance(step, Key) for step in path):
                self._use(module, root.id, (*path, _BASE))
            else:
                self._read(module, [base])
                generic, path = chain(getattr(base, "value", base))
                self._use(module, getattr(generic, "id", ""), (*path, _BASE))
        for member in node.body:
            self.selection.left_out.add(member)
            keep = partial(self._keep_member, module, member, place)
            name = _name_of_constant(member) if is_machine else _name_of_optional(member) if is_plain else None
            if name is None:
                self._work.append(keep)
                continue
            self._when([("access", *place, name)], keep)
            self._when([("exposed", *place), ("attribute", name)], keep)
            if is_machine:
                # Handlers are often chosen by a computed name, and that must not bring every text into the copy.
                is_text = isinstance(getattr(getattr(member, "value", None), "value", None), str | bytes)
                for event in () if is_text else (_MACHINE_REFLECTS, _REFLECTS):
                    self._when([event], keep)
            else:
                self._when([("exposed", *place), _REFLECTS], keep)
                self._when([("access", *place, _BASE)], keep)
                if isinstance(member, ast.AnnAssign):  # It may be a field of a row.
                    self._when([("access", *place)], keep)


def _entries_of(value: ast.expr) -> list[tuple[str | Key, ast.expr]]:
    """Return the entries of a dict or a ``SimpleNamespace`` whose keys are all written out, with the step to each."""
    match value:
        case ast.Dict(keys, values) if all(isinstance(getattr(key, "value", None), str) for key in keys):
            return [(Key(getattr(key, "value", "")), values[at]) for at, key in enumerate(keys)]
        case ast.Call(ast.Name("dict"), [], keywords) if all(one.arg for one in keywords):
            return [(Key(one.arg or ""), one.value) for one in keywords]
        case ast.Call(callee, [], keywords) if last_name(callee) == "SimpleNamespace":
            return [(one.arg or "", one.value) for one in keywords] if all(one.arg for one in keywords) else []
    return []


def _is_plain(module: Module, node: ast.ClassDef) -> bool:
    """Return whether only the project's own code can use the members of a class."""
    bases = [module.bindings.get(getattr(base, "id", ""), []) for base in node.bases]
    return (
        not node.keywords
        and all(last_name(one) in _PLAIN_DECORATORS for one in node.decorator_list)
        and all(
            len(found) == 1 and isinstance(found[0], ast.ClassDef) and found[0] is not node
            and _is_plain(module, found[0])
            for found in bases
        )
    )  # fmt: skip


def _name_of_optional(member: ast.stmt) -> str | None:
    """Return the name of a member that a plain class needs only if some code names it."""
    match member:
        case ast.FunctionDef(name) if all(last_name(one) in _PLAIN_DECORATORS for one in member.decorator_list):
            pass
        case ast.Assign([ast.Name(name)]) | ast.AnnAssign(ast.Name(name), value=ast.expr()) | ast.ClassDef(name):
            pass
        case _:
            return None
    return None if name.startswith("__") or name == "keys" else name  # Python calls these itself


def _name_of_constant(member: ast.stmt) -> str | None:
    """Return the name of a state machine's constant. Its other members may be handlers, indexes or options."""
    match member:
        case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), value=ast.expr() as value):
            is_constant = name.isupper() or isinstance(getattr(value, "value", None), str | bytes)
            if is_constant and last_name(value) != "Index" and not hasattr(FSM, name) and not name.startswith("__"):
                return name
    return None


def _is_for_effect(module: Module, alias: ast.alias) -> bool:
    """Return whether a module imports something that it never mentions again."""
    return len(re.findall(rf"(?<![\w'\"]){re.escape(alias.asname or alias.name)}\b", module.source.text)) < 2


def _is_inside(module: Module, inner: ast.stmt, outer: ast.stmt) -> bool:
    parent = module.parents.get(inner)
    return parent is not None and (parent is outer or _is_inside(module, parent, outer))
