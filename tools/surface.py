"""Lists tauraft's public interface (its *surface*), so that tests can detect incompatible changes.

``python tools/surface.py`` prints the part of the surface that the manual shows, one item per line, for the source tree
on the import path. ``python -m tools.release COMMIT`` records these lines for a release, and ``broken_by`` finds the
recorded lines that the current code breaks.

Each line starts with its kind:

- ``call`` is a function, method or class with its parameters. An optional parameter is written as ``name=...``.
- ``name`` is an attribute, a field or a constant.
- ``is`` is an exception class and one of its bases. Code that catches the base relies on this relation.
- ``needs`` is something that the user must supply: a method of an interface that plugins implement, or a required
  option of a command. Adding such a requirement to an existing interface or command breaks compatibility.
- The other kinds are ``hook``, ``option``, ``variable``, ``preset``, ``command``, ``flag``, ``route``, ``metric`` (with
  a label), ``view`` (with a column), ``entry`` (an entry point), ``extra`` and ``fixture``.

The routes of the JSON API are left to ``tests/released/test_openapi.py``.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import os
import pkgutil
import re
import runpy
import sys
import tempfile
import textwrap
import time
import tomllib
from collections.abc import Collection, Iterable, Iterator
from dataclasses import fields, is_dataclass
from enum import Enum
from inspect import Parameter, Signature
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, ModuleType, SimpleNamespace
from typing import Any, Final

# The modules that pages and examples import from. Where only some names of a module are public, they are listed.
MODULES: Final[dict[str, tuple[str, ...]]] = {
    "tauraft": (),
    "tauraft.cli": (),
    "tauraft.commands": (),
    "tauraft.console": (),
    "tauraft.core.messages": ("Entry", "EntryKind", "HardState", "SnapshotMeta"),
    "tauraft.discovery.discovery": (),
    "tauraft.errors": (),
    "tauraft.events": (),
    "tauraft.fencing": (),
    "tauraft.fsm": (),
    "tauraft.fsm.attachments": (),
    "tauraft.fsm.checks": (),
    "tauraft.fsm.history": (),
    "tauraft.fsm.holds": (),
    "tauraft.fsm.turns": (),
    "tauraft.fsm.wording": ("worded",),
    "tauraft.handle": (),
    "tauraft.holds": (),
    "tauraft.holds.blocking": (),
    "tauraft.hookspecs": (),
    "tauraft.http": (),
    "tauraft.keys": ("Rank",),
    "tauraft.limits": ("MAX_BATCH_BYTES", "MAX_DURATION_S", "MAX_PARTS", "PAGE_BYTES"),
    "tauraft.records": ("dataclass", "loads_old_pickles"),
    "tauraft.storage.log_store": (),
    "tauraft.testing": (),
    "tauraft.tracing": ("Work", "headers_with_trace", "putting", "running", "waiting"),
    "tauraft.transport.transport": (),
    "tauraft.types": (),
    "tauraft_integrations.celery": (),
    "tauraft_integrations.django.cache": (),
    "tauraft_integrations.django.tasks": (),
    "tauraft_integrations.kazoo": (),
    "tauraft_integrations.limits": (),
    "tauraft_integrations.starlette": (),
    "tauraft_integrations.tooz": (),
    "tauraft_plugins.counters.fsm": ("Counters",),
    "tauraft_primitives.once.messages": ("Begin", "Begun", "Finish"),
}
# Plugins implement these interfaces and tauraft calls them. An older plugin has only the methods that its release
# required, so adding a method breaks it.
WRITTEN_BY_PLUGINS: Final = frozenset({"Channel", "Discoverer", "LogStore", "MessageStream", "Transport"})
PROTOCOLS: Final = frozenset(
    f"__{name}__" for name in ("enter", "aenter", "iter", "aiter", "next", "anext", "await", "call", "contains", "getitem", "len", "bool")
)  # fmt: skip
PATIENCE_S: Final = 60.0


def surface(*, is_brief: bool = False) -> set[str]:
    """Return the lines that describe the public interface.

    With ``is_brief``, an object that has several names is described only under the first. Use the brief form to record
    a release, and the full form for the current code that the release is compared with.
    """
    return {
        *_python(is_brief),
        *_hooks(),
        *_options(),
        *_commands(),
        *_routes(),
        *_packaging(),
        *_fixtures(),
        *_measured(),
    }


# ---- Python ----


def _python(is_brief: bool) -> Iterator[str]:
    described: list[Any] = []
    for module_name, only in MODULES.items():
        module = importlib.import_module(module_name)
        for name in sorted(only or _public_names(module, is_brief)):
            value = getattr(module, name)
            is_known = any(value is other for other in described)
            if is_known or not is_brief:
                yield f"name {module_name}.{name}"
            if not (is_known and is_brief):
                yield from _described(f"{module_name}.{name}", value)
                described.append(value)


def _tree() -> Path:
    package = importlib.import_module("tauraft").__file__
    assert package is not None
    return Path(package).parents[1]


def _public_names(module: ModuleType, is_brief: bool) -> set[str]:
    """Return the public names of a module.

    With ``is_brief``, these are the names in ``__all__``, or else those that the module defines or re-exports
    (``from x import y as y``). Without it, every attribute that has no leading underscore is included.
    """
    if module.__name__ == "tauraft":
        return set(module._MODULE_OF)
    listed = set(getattr(module, "__all__", ()))
    if not is_brief:
        return listed | {name for name in dir(module) if not name.startswith("_")}
    if listed:
        return listed
    assert module.__file__ is not None
    for node in ast.parse(Path(module.__file__).read_text(encoding="utf-8")).body:
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                listed.add(name)
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
                listed.add(name)
            case ast.ImportFrom():
                listed |= {alias.name for alias in node.names if alias.asname == alias.name}
    # Omit hook specifications, which programs never call, and one-letter names, which are type variables.
    return {name for name in listed if not name.startswith(("_", "tauraft_")) and len(name) > 1}


def _described(name: str, value: Any) -> Iterator[str]:
    # Avoid isinstance(): it reads ``__class__``, which would make Django's lazy settings object configure itself.
    if issubclass(type(value), type) and value.__module__.startswith("tauraft"):
        yield from _class(name, value)
    elif issubclass(type(value), FunctionType | BuiltinFunctionType):
        yield f"call {name}{_parameters(value)}"
    else:
        yield f"name {name}"


def _class(name: str, kind: type) -> Iterator[str]:
    is_handle = kind.__module__.startswith("tauraft_primitives") and not is_dataclass(kind)
    if is_handle or getattr(kind, "_is_protocol", False):
        yield f"name {name}"  # programs receive instances of these classes, and never construct them
    elif issubclass(kind, Enum):
        # An enum reports the signature ``(*values)``, although it accepts the same arguments.
        yield f"call {name}{_parameters(type(kind).__call__, is_bound=True)}"
    else:
        yield f"call {name}{_parameters(kind)}"
    for base in kind.__mro__[1:-1]:
        if issubclass(base, Exception) and base is not Exception and not base.__name__.startswith("_"):
            yield f"is {name} {base.__name__}"
    for member, value in _members(kind).items():
        function = value.__func__ if isinstance(value, staticmethod | classmethod) else value
        if kind.__name__ in WRITTEN_BY_PLUGINS:
            yield f"needs {name}.{member}"
        elif inspect.isfunction(function):
            yield f"call {name}.{member}{_parameters(function, is_bound=not isinstance(value, staticmethod))}"
        else:
            yield f"name {name}.{member}"


def _members(kind: type) -> dict[str, Any]:
    """Return the public members of a class and its tauraft base classes, including attributes set in ``__init__``."""
    found: dict[str, Any] = {}
    for base in reversed(kind.__mro__):
        if base.__module__.startswith("tauraft"):
            found |= dict.fromkeys([*_set_by_init(base), *inspect.get_annotations(base)]) | vars(base)
    return {name: value for name, value in found.items() if re.fullmatch(r"[^_]\w*", name) or name in PROTOCOLS}


def _set_by_init(kind: type) -> Iterator[str]:
    if "__init__" not in vars(kind) or is_dataclass(kind):
        return
    source = textwrap.dedent(inspect.getsource(vars(kind)["__init__"]))
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
                yield name


def _parameters(value: Any, *, is_bound: bool = False) -> str:
    """Format a signature like ``(name, /, *, ttl=...)``, without types, default values or optional private names."""
    try:
        signature = inspect.signature(value)
    except TypeError, ValueError:
        return "(*args, **kwargs)"
    parameters = list(signature.parameters.values())[is_bound:]
    return str(
        Signature(
            [
                one.replace(annotation=Parameter.empty, default=one.default if one.default is Parameter.empty else ...)
                for one in parameters
                if not one.name.startswith("_") or one.default is Parameter.empty
            ]
        )
    ).replace("Ellipsis", "...")


def _hooks() -> Iterator[str]:
    specifications = importlib.import_module("tauraft.hookspecs")
    for name, function in vars(specifications).items():
        if name.startswith("tauraft_") and inspect.isfunction(function):
            yield f"hook {name}"
            for parameter in inspect.signature(function).parameters:
                yield f"hook {name} {parameter}"


# ---- options, commands, HTTP ----


def _options() -> Iterator[str]:
    config = importlib.import_module("tauraft.config")
    for kind in ("Cluster", "Node", "Client"):
        for field in fields(getattr(config, f"{kind}Options")):
            if field.name == "namespace":
                continue
            yield f"option {field.name} {kind}"
            if field.name != "plugins":
                yield f"variable TAURAFT_{field.name.upper()}"
    yield from (f"variable {name}" for name in config.OTHER_VARIABLES)
    yield from (f"preset {name}" for name in config.PRESETS)


def _commands() -> Iterator[str]:
    import click

    from tauraft.cli.main import root

    def walk(command: click.Command, name: str) -> Iterator[str]:
        arguments = []
        for parameter in command.params:
            if isinstance(parameter, click.Argument):
                assert parameter.name is not None
                is_optional = not parameter.required and parameter.nargs != -1
                arguments.append(("*" if parameter.nargs == -1 else "") + parameter.name + "=..." * is_optional)
                continue
            for flag in (*parameter.opts, *parameter.secondary_opts):
                takes_value = isinstance(parameter, click.Option) and not parameter.is_flag and not parameter.count
                yield f"flag {name} {flag}{'=' * takes_value}"
                if isinstance(parameter.type, click.Choice):
                    yield from (f"flag {name} {flag}={choice}" for choice in parameter.type.choices)
            if parameter.required:
                yield f"needs {name} {parameter.opts[0]}"
        if isinstance(command, click.Group):
            context = click.Context(command)
            for short in command.list_commands(context):
                below = command.get_command(context, short)
                assert below is not None, f"{name} {short} is listed, and is not there"
                yield from walk(below, f"{name} {short}")
        else:
            # Command arguments are positional, so mark them positional-only: renaming one is not a break.
            place = next((at for at, one in enumerate(arguments) if one.startswith("*")), len(arguments))
            yield f"command {name}({', '.join([*arguments[:place], *['/'] * (place > 0), *arguments[place:]])})"

    yield from walk(root, "tauraft")


def _routes() -> Iterator[str]:
    from starlette.routing import Mount, Route

    from tauraft.console.application import Console
    from tauraft.console.numbers import Numbers
    from tauraft.http.server import _application

    def walk(routes: Iterable[Any], above: str) -> Iterator[str]:
        for route in routes:
            if isinstance(route, Mount):
                yield from walk(route.routes, above + route.path)
            elif isinstance(route, Route):
                yield from (f"route {method} {above}{route.path}" for method in sorted(route.methods or ()))

    numbers = Numbers()
    console = Console(SimpleNamespace(namespace="/raft/surface"), numbers, time.time)
    yield from walk(_application(None, "", console, numbers).routes, "")


# ---- what is installed ----


def _packaging() -> Iterator[str]:
    project = tomllib.loads((_tree() / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    yield from (f"extra {name}" for name in project.get("optional-dependencies", ()))
    groups = {"console_scripts": project["scripts"], **project["entry-points"]}
    yield from (f"entry {group} {name}" for group, names in groups.items() for name in names)


def _fixtures() -> Iterator[str]:
    plugin = importlib.import_module("tauraft.testing.pytest_plugin")
    for name, value in vars(plugin).items():
        if type(value).__name__ == "FixtureFunctionDefinition":
            yield f"fixture {name}"


# ---- what a running cluster shows ----


def _measured() -> Iterator[str]:
    """Run two nodes in this process, and yield the SQL view columns and the metrics that they expose.

    The nodes do a little work so that the metrics appear. Views exist even when they have no rows.
    """
    import tauraft

    samples: list[Any] = []

    class Listener:
        @tauraft.hookimpl
        def tauraft_metrics(self) -> Any:
            return samples.extend

    with tempfile.TemporaryDirectory() as directory:
        before = os.environ.get("TAURAFT_STATE_DIR")
        os.environ["TAURAFT_STATE_DIR"] = directory
        try:
            first, second = (
                tauraft.Cluster("/raft/surface", data_dir=f"{directory}/{name}", preset="local", plugins=[Listener()])
                for name in "ab"
            )
            with first, second:
                first.queue("jobs").put(b"work")
                first.schedules.put("tick", "0 * * * *")
                first.snapshot()
                end = time.monotonic() + PATIENCE_S
                while time.monotonic() < end:
                    samples += [*first.metrics(), *second.metrics()]
                    if any(sample.name == "tauraft_peer_round_trip_seconds" for sample in samples):
                        break
                    time.sleep(0.1)
                columns = first.sql("SELECT table_name, column_name FROM information_schema.columns")
                yield from (f"view {table}.{column}" for table, column in columns)
        finally:
            del os.environ["TAURAFT_STATE_DIR"]
            if before is not None:
                os.environ["TAURAFT_STATE_DIR"] = before
    for sample in samples:
        yield f"metric {sample.name}"
        yield from (f"metric {sample.name} {label}" for label, _ in sample.labels)


# ---- what the manual shows ----


def read_manual(tree: Path) -> str:
    """Return the source of the pages for users and of the examples."""
    pages = [page for page in tree.glob("docs/**/*.md") if tree / "docs/internals" not in page.parents]
    examples = [file for file in tree.glob("examples/**/*") if file.suffix in (".md", ".py", ".toml", ".yaml", ".yml")]
    return "\n".join(file.read_text(encoding="utf-8") for file in (tree / "README.md", *pages, *examples))


def documented(lines: Collection[str], manual: str) -> Iterator[str]:
    """Yield the ``lines`` that the text ``manual`` shows, or that Sphinx generates from its directives."""
    words = set(re.findall(r"\w+", manual))
    has_private_constructor = runpy.run_path(str(_tree() / "docs/_ext/api_origins.py"))["has_private_constructor"]
    for line in lines:
        kind, subject, *rest = _name(line).split()
        match kind:
            case "call" if has_private_constructor(subject.replace(".Async", ".")):
                yield f"name {subject}"
            case "call" | "name" | "is":
                if _shows_python_name(subject, manual, words):
                    yield line
            case "flag":  # the reference lists the global options once, and the others under their commands
                if len(rest) == 1 or f"flag {subject} {rest[-1]}" not in lines:
                    yield line
            case "route":
                if re.search(rf"{re.escape(rest[0])}(?![\w/])", manual):
                    yield line
            case "entry":
                if rest[0] in manual:
                    yield line
            case "metric":  # a histogram is described once for its three series
                if {subject, re.sub(r"_(bucket|count|sum)$", "", subject)} & words:
                    yield line
            case _:  # the reference has complete lists of the other kinds
                yield line


def _shows_python_name(name: str, manual: str, words: Collection[str]) -> bool:
    """Return whether the manual shows a name of a module, or a member of a class."""
    parent, _, short = name.rpartition(".")
    if parent in MODULES:
        return short.removeprefix("Async") in words  # a class is described together with its async twin
    if not _shows_python_name(parent, manual, words):
        return False
    # The API reference lists methods, properties and the values of enumerations, and a constructor shows the fields.
    # Other attributes appear only where the class's docstring or a page mentions them.
    owner = pkgutil.resolve_name(parent)
    value = inspect.getattr_static(owner, short, None)
    return (
        inspect.isroutine(value)
        or isinstance(value, property | Enum)
        or short in getattr(owner, "__dataclass_fields__", ())
        or re.search(rf"[.`]{short}\b", f"{inspect.getdoc(owner)} {manual}") is not None
    )


# ---- comparing ----


def broken_by(today: Collection[str], release: Iterable[str]) -> list[str]:
    """Return the lines of ``release`` that ``today`` breaks, and the new requirements that older programs lack."""
    release = list(release)
    calls = {_name(line): line for line in today if line.startswith(("call ", "command "))}
    known = {*release, *(_name(line) for line in release)}
    broken = []
    for line in release:
        if line.startswith(("call ", "command ")):
            if _name(line) not in calls:
                broken.append(line)
            else:
                broken += dict.fromkeys(f"{_name(line)}: {why}" for why in _refusals(calls[_name(line)], line))
        elif not line.startswith("needs ") and line not in today:
            broken.append(line)
    for line in today:
        if line.startswith("needs ") and line not in known:
            subject = re.split(r"[. ](?=[^. ]*$)", line.removeprefix("needs "))[0]
            if {f"name {subject}", f"command {subject}"} & known:
                broken.append(f"{line}: what was written before has none")
    return broken


def _name(line: str) -> str:
    return line.partition("(")[0]


def _refusals(today: str, release: str) -> Iterator[str]:
    """Yield each reason why the signature ``today`` rejects a call that ``release`` allowed."""
    new, old = (_signature(line).parameters for line in (today, release))
    kinds = {one.kind for one in new.values()}
    by_place = (Parameter.POSITIONAL_ONLY, Parameter.POSITIONAL_OR_KEYWORD)
    places = [one for one in new.values() if one.kind in by_place]
    for place, one in enumerate(old.values()):
        if one.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
            if one.kind not in kinds:
                yield f"takes no {'*' if one.kind is Parameter.VAR_POSITIONAL else '**'}{one.name} any more"
            continue
        by_name = new.get(one.name)
        if one.kind is not Parameter.POSITIONAL_ONLY:
            if by_name is None or by_name.kind is Parameter.POSITIONAL_ONLY:
                if Parameter.VAR_KEYWORD not in kinds:
                    yield f"has no argument {one.name!r}"
                    continue
            elif one.default is not Parameter.empty and by_name.default is Parameter.empty:
                yield f"needs {one.name!r}"
        if one.kind in by_place:
            if place >= len(places):
                if Parameter.VAR_POSITIONAL not in kinds:
                    yield f"takes {one.name!r} only by its name"
            elif one.kind is Parameter.POSITIONAL_OR_KEYWORD and places[place].name != one.name:
                yield f"has {places[place].name!r} in the place of {one.name!r}"
            elif one.default is not Parameter.empty and places[place].default is Parameter.empty:
                yield f"needs {places[place].name!r}"
    taken = places[: sum(one.kind in by_place for one in old.values())]
    for one in new.values():
        is_needed = one.default is Parameter.empty and one.kind in (*by_place, Parameter.KEYWORD_ONLY)
        if is_needed and one.name not in old and one not in taken:
            yield f"needs {one.name!r}"


def _signature(line: str) -> Signature:
    inside = line.partition("(")[2].removesuffix(")")
    return inspect.signature(eval(f"lambda {inside}: None", {}))


if __name__ == "__main__":
    sys.stdout.writelines(f"{line}\n" for line in sorted(documented(surface(is_brief=True), read_manual(_tree()))))
