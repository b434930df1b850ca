"""Sphinx directives that generate reference pages from the code, so that they are always up to date.

``api-reference`` lists the public names of the modules in its body, with their signatures and docstrings. It omits async
classes that have a blocking counterpart, and names that an earlier module has already listed.
``cli-reference`` lists every command of `tauraft` with the arguments and options that ``--help`` shows.
``sql-views`` lists the views of the bundled plugins with their columns and types.
"""

from __future__ import annotations

import ast
import importlib
import inspect
import re
from collections.abc import Iterator
from typing import Any, get_origin

import click
from docutils import nodes
from docutils.parsers.rst import Directive
from sphinx.application import Sphinx

from tools.surface import MODULES


def commands(group: click.Group, name: str) -> Iterator[tuple[str, click.Command]]:
    """Yield the full name and the object of each runnable command, depth first."""
    context = click.Context(group, info_name=name)
    for short in group.list_commands(context):
        command = group.get_command(context, short)
        assert command is not None, f"{name} {short} is listed but does not exist"
        if isinstance(command, click.Group):
            yield from commands(command, f"{name} {short}")
        else:
            yield f"{name} {short}", command


class CliReference(Directive):
    def run(self) -> list[nodes.Node]:
        from tauraft.cli.main import root
        from tauraft.cli.target import global_options

        shared = {option for one in global_options(lambda: None).__click_params__ for option in one.opts}
        found: list[nodes.Node] = []
        for name, command in commands(root, "tauraft"):
            section = nodes.section(ids=[nodes.make_id(name)], names=[name])
            section += nodes.title("", "", nodes.literal(text=name))
            arguments = " ".join(
                parameter.make_metavar(click.Context(command))
                for parameter in command.params
                if isinstance(parameter, click.Argument)
            )
            usage = f"{name} {arguments}".strip()
            section += nodes.literal_block(usage, usage, language="text")
            for paragraph in (command.help or "").split("\n\n"):
                section += nodes.paragraph(text=" ".join(paragraph.split()))
            options = [
                one for one in command.params if isinstance(one, click.Option) and not shared.issuperset(one.opts)
            ]
            if options:
                section += _table(
                    ("option", "meaning"), [(", ".join(one.opts), one.help or "") for one in options], literal=(0,)
                )
            found.append(section)
        return found


class ApiReference(Directive):
    has_content = True

    def run(self) -> list[nodes.Node]:
        found: list[nodes.Node] = []
        told: set[tuple[str, int]] = set()
        for module_name in " ".join(self.content).split():
            module = importlib.import_module(module_name)
            section = nodes.section(ids=[nodes.make_id(module_name)], names=[module_name])
            section += nodes.title("", "", nodes.literal(text=module_name))
            if module_name != "tauraft" and not MODULES[module_name]:  # the latter are mostly private
                section += _docstring(module)
            for name, value in _public(module):
                if (name, id(value)) not in told:
                    told.add((name, id(value)))
                    section += _described(module, name, value)
            found.append(section)
        return found


def _public(module: Any) -> Iterator[tuple[str, Any]]:
    exports = vars(module).get("_EXPORTS")
    if only := MODULES[module.__name__]:
        names = list(only)
    elif exports is not None:
        names = [name for some in exports.values() for name in some]
    elif "__all__" in vars(module):
        names = list(module.__all__)
    else:
        names = [name for name in _definitions(module) if not name.startswith("_") and _is_api(getattr(module, name))]
    for name in sorted(names):
        is_async_twin = name.startswith("Async") and name.removeprefix("Async") in names
        value = getattr(module, name)
        if not is_async_twin and not inspect.ismodule(value):
            yield name, value


def _is_api(value: Any) -> bool:
    """Return whether ``value`` is a class, a function or a type alias, as opposed to a constant or a logger."""
    return inspect.isclass(value) or inspect.isfunction(value) or get_origin(value) is not None


def _definitions(module: Any) -> dict[str, str]:
    """Return the names that a module defines itself. For an assignment, the value is the source of its right side."""
    found = {}
    for node in ast.parse(inspect.getsource(module)).body:
        match node:
            case ast.ClassDef(name=name) | ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name):
                found[name] = ""
            case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name), value=ast.expr()):
                found[name] = ast.unparse(node.value)
    return found


def _described(module: Any, name: str, value: Any) -> nodes.section:
    anchor = f"{module.__name__}.{name}"
    section = nodes.section(ids=[nodes.make_id(anchor)], names=[anchor])
    section += nodes.title("", "", nodes.literal(text=name))
    if not inspect.isclass(value) and not inspect.isroutine(value):
        shown = _definitions(module).get(name) or repr(value).replace("typing.", "")
        if " at 0x" in shown:  # an object such as a decorator, whose ``repr`` has only a memory address
            section += _docstring(value)
        else:
            section += nodes.literal_block(text=f"{name} = {shown}", language="text")
        return section
    section += nodes.literal_block(text=f"{name}{_signature(value)}", language="text")
    section += _docstring(value)
    if inspect.isclass(value):
        listed = nodes.definition_list()
        for member_name, member in _members(value):
            shown = f"{member_name}{_signature(member)}" if inspect.isroutine(member) else member_name
            term = nodes.term("", "", nodes.literal(text=shown))
            listed += nodes.definition_list_item("", term, nodes.definition("", *_docstring(member)))
        if len(listed):
            section += listed
    return section


def _members(kind: type) -> Iterator[tuple[str, Any]]:
    """Yield the public methods and properties of a class and of its tauraft base classes, in source order."""
    known: dict[str, Any] = {}
    for base in kind.__mro__:
        if base.__module__.startswith("tauraft"):
            for name, member in vars(base).items():
                plain = member.__func__ if isinstance(member, staticmethod | classmethod) else member
                if not name.startswith("_") and (inspect.isroutine(plain) or isinstance(plain, property)):
                    known.setdefault(name, plain)
    yield from known.items()


class _Unquoted(str):
    """A string annotation that is displayed without quotes."""

    __slots__ = ()

    def __repr__(self) -> str:
        return str(self)


def _signature(value: Any) -> str:
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):
        return ""
    kept = [
        one.replace(annotation=_Unquoted(one.annotation)) if isinstance(one.annotation, str) else one
        for one in signature.parameters.values()
        if one.name not in ("self", "cls")
    ]
    returned = signature.return_annotation
    returned = _Unquoted(returned) if isinstance(returned, str) else returned
    # The ``repr`` of a default that is a function or a sentinel has only a memory address.
    kept = [one.replace(default=_Unquoted("...")) if " at 0x" in repr(one.default) else one for one in kept]
    return str(signature.replace(parameters=kept, return_annotation=returned))


def _docstring(value: Any) -> list[nodes.Node]:
    found: list[nodes.Node] = []
    own = value.__doc__ if not inspect.isclass(value) else vars(value).get("__doc__")
    for block in inspect.cleandoc(own or "").split("\n\n"):
        if block.startswith("    "):
            found.append(nodes.literal_block(text=inspect.cleandoc(block), language="text"))
        elif block.startswith("- "):
            items = re.split(r"^- ", block, flags=re.MULTILINE)[1:]
            found.append(nodes.bullet_list("", *(nodes.list_item("", _paragraph(item)) for item in items)))
        elif block:
            found.append(_paragraph(block))
    return found


def _paragraph(text: str) -> nodes.paragraph:
    paragraph = nodes.paragraph()
    for place, part in enumerate(re.split(r"``(.+?)``", " ".join(text.split()))):
        paragraph += nodes.literal(text=part) if place % 2 else nodes.Text(part)
    return paragraph


class SqlViews(Directive):
    def run(self) -> list[nodes.Node]:
        from tauraft.server.sql.columns import describe_table
        from tauraft.server.state_machine.registry import load_plugins

        registry = load_plugins()
        newest = {name: version for name, version, _ in sorted(registry.supported())}
        short, tables = [], []
        for fsm in (registry.make(name, version) for name, version in newest.items()):
            short += [(name, select) for name, select in sorted(fsm.sql_views.items())]
            for table in fsm.tables():
                shape = describe_table(table.name, table.key_codec.schema, table.row_codec.schema)
                columns = ", ".join(f"{name} {kind}" for name, kind in shape.columns)
                tables.append((shape.view, columns))
        return [
            nodes.rubric(text="Short views"),
            _table(("view", "definition"), sorted(short), literal=(0, 1)),
            nodes.rubric(text="Views of the tables"),
            _table(("view", "columns"), tables, literal=(0,)),
        ]


def _table(head: tuple[str, str], rows: list[tuple[str, str]], *, literal: tuple[int, ...]) -> nodes.table:
    table, group, body = nodes.table(classes=["colwidths-auto"]), nodes.tgroup(cols=len(head)), nodes.tbody()
    group += [nodes.colspec(colwidth=width) for width in (30, 70)]
    group += nodes.thead("", _row(head, ()))
    body += [_row(row, literal) for row in rows]
    group += body
    table += group
    return table


def _row(cells: tuple[str, str], literal: tuple[int, ...]) -> nodes.row:
    row = nodes.row()
    for place, text in enumerate(cells):
        shown = nodes.literal(text=text) if place in literal else nodes.inline(text=text)
        row += nodes.entry("", nodes.paragraph("", "", shown))
    return row


def setup(app: Sphinx) -> dict[str, Any]:
    app.add_directive("api-reference", ApiReference)
    app.add_directive("cli-reference", CliReference)
    app.add_directive("sql-views", SqlViews)
    return {"version": "1", "parallel_read_safe": True}
