"""Sphinx directives that generate reference pages from the code, so that they are always up to date.

``cli-reference`` lists every command of `tauraft` with the arguments and options that ``--help`` shows.
``options`` lists the options of the constructors, with their defaults and the text that ``help()`` shows.
``metrics`` lists the metrics of one topic, with their types, labels and HELP lines.
``json-routes`` lists the routes of the JSON API with their fields, from its OpenAPI description.
``sql-views`` lists the views of the bundled plugins with their columns and types.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import fields
from typing import Any, NamedTuple

import click
from docutils import nodes
from docutils.parsers.rst import Directive
from sphinx.application import Sphinx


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


class Option(NamedTuple):
    """An option of the constructors. ``meaning`` is the item or paragraph of a docstring that explains it."""

    name: str
    default: object
    accepted_by: tuple[str, ...]
    meaning: str


def options() -> list[Option]:
    """Return each option of ``Cluster``, ``Node`` and ``Client``, in the order in which the docstrings explain them."""
    import tauraft
    from tauraft import config

    defaults: dict[str, dict[str, object]] = {}
    for kind in ("Cluster", "Node", "Client"):
        # Some options, such as ``signals``, exist only as arguments.
        known = {name: one.default for name, one in inspect.signature(getattr(tauraft, kind)).parameters.items()}
        known |= {field.name: field.default for field in fields(getattr(config, f"{kind}Options"))}
        for name, default in known.items():
            if name != "namespace" and not name.startswith("_"):
                defaults.setdefault(name, {})[kind] = default

    items = re.findall(r"^- (.+(?:\n  .+)*)", inspect.getdoc(tauraft.Cluster) or "", flags=re.MULTILINE)
    texts = [*items, *(inspect.getdoc(tauraft.Client) or "").split("\n\n")]
    found = []
    for name, by_class in defaults.items():
        quoted = re.compile(rf"``{name}\b")
        explaining = [*filter(quoted.match, items), *filter(quoted.search, texts)]
        assert explaining, f"neither the docstring of Cluster nor that of Client explains the option {name}"
        found.append(Option(name, next(iter(by_class.values())), tuple(by_class), explaining[0]))
    return sorted(found, key=lambda one: (texts.index(one.meaning), one.meaning.index(f"``{one.name}")))


class Options(Directive):
    def run(self) -> list[nodes.Node]:
        by_meaning: dict[str, list[Option]] = {}
        for option in options():
            by_meaning.setdefault(option.meaning, []).append(option)
        listed = nodes.definition_list()
        for meaning, group in by_meaning.items():
            terms = [
                nodes.term("", "", *_inline(f"`{one.name}={one.default!r}` ({', '.join(one.accepted_by)})"))
                for one in group
            ]
            listed += nodes.definition_list_item("", *terms, nodes.definition("", _paragraph(meaning)))
        return [listed]


class Metrics(Directive):
    required_arguments = 1

    def run(self) -> list[nodes.Node]:
        from tauraft.http.metric_help import BY_TOPIC

        rows = [(one.name, one.kind, _quoted(one.labels), one.help) for one in BY_TOPIC[self.arguments[0]]]
        return [_table(("metric", "type", "labels", "meaning"), rows, literal=(0,))]


class Route(NamedTuple):
    """A route of the JSON API. ``fields`` has the field names of its query string, its body and its response."""

    title: str
    paragraphs: list[str]
    fields: dict[str, list[str]]


def routes() -> Iterator[Route]:
    """Yield the routes of tauraft and the bundled plugins, as ``/v1/openapi.json`` describes them."""
    from tauraft.http.api.contributions import endpoints_of
    from tauraft.http.api.openapi import describe

    description = describe(endpoints_of((), lambda error: sys.exit(str(error))))

    def names(schema: dict[str, Any]) -> list[str]:
        """Return the names of an object's fields, and those of the objects in them in the form ``outer.inner``."""
        if "$ref" in schema:
            return names(description["components"]["schemas"][schema["$ref"].rpartition("/")[2]])
        if "anyOf" in schema:  # the other forms are null, or the errors and the text of a stream
            return names(schema["anyOf"][0])
        if "items" in schema:
            return names(schema["items"])
        return [
            path
            for name, field in schema.get("properties", {}).items()
            for path in [f"{name}.{inner}" for inner in names(field)] or [name]
        ]

    def fields_of(message: dict[str, Any]) -> list[str]:
        return [name for form in message.get("content", {}).values() for name in names(form["schema"])]

    for path, methods in description["paths"].items():
        for method, operation in methods.items():
            found = {
                "Query": [one["name"] for one in operation["parameters"] if one["in"] == "query"],
                "Body": fields_of(operation.get("requestBody", {})),
                "Response": fields_of(operation["responses"]["200"]),
            }
            text = f"{operation['summary']}\n\n{operation.get('description', '')}"
            yield Route(f"{method.upper()} {path}", text.strip().split("\n\n"), found)


class JsonRoutes(Directive):
    def run(self) -> list[nodes.Node]:
        found: list[nodes.Node] = []
        for route in routes():
            section = nodes.section(ids=[nodes.make_id(route.title)], names=[route.title])
            section += nodes.title("", "", nodes.literal(text=route.title))
            section += [_paragraph(text) for text in route.paragraphs]
            rows = [(part, _quoted(names)) for part, names in route.fields.items() if names]
            section += _table(("part", "fields"), rows, literal=())
            found.append(section)
        return found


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


def _quoted(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _inline(text: str) -> list[nodes.Node]:
    """Show the parts of ``text`` that are between backticks as code, and the rest as it is."""
    parts = re.split(r"`+", " ".join(text.split()))
    return [nodes.literal(text=part) if place % 2 else nodes.Text(part) for place, part in enumerate(parts)]


def _paragraph(text: str) -> nodes.paragraph:
    return nodes.paragraph("", "", *_inline(text))


def _table(head: Sequence[str], rows: Iterable[Sequence[str]], *, literal: tuple[int, ...]) -> nodes.table:
    table, group, body = nodes.table(classes=["colwidths-auto"]), nodes.tgroup(cols=len(head)), nodes.tbody()
    group += [nodes.colspec(colwidth=1) for _ in head]
    group += nodes.thead("", _row(head, ()))
    body += [_row(row, literal) for row in rows]
    group += body
    table += group
    return table


def _row(cells: Sequence[str], literal: tuple[int, ...]) -> nodes.row:
    row = nodes.row()
    for place, text in enumerate(cells):
        shown = [nodes.literal(text=text)] if place in literal else _inline(text)
        row += nodes.entry("", nodes.paragraph("", "", *shown))
    return row


def setup(app: Sphinx) -> dict[str, Any]:
    app.add_directive("cli-reference", CliReference)
    app.add_directive("options", Options)
    app.add_directive("metrics", Metrics)
    app.add_directive("json-routes", JsonRoutes)
    app.add_directive("sql-views", SqlViews)
    return {"version": "1", "parallel_read_safe": True}
