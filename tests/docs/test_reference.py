"""Tests that the reference is complete: options, errors, exit codes, and the lists that are generated from the code."""

from __future__ import annotations

import inspect
import re
from dataclasses import fields, is_dataclass
from operator import attrgetter

import tauraft
from tauraft import config, errors
from tauraft.cli.main import COMMANDS, exit_code, root
from tests.docs.pages import DOCS, load_extension, section, table
from tools.surface import MODULES

CONFIGURATION, ERRORS, CLI = (
    DOCS / "reference/configuration.md",
    DOCS / "reference/errors.md",
    DOCS / "reference/cli.md",
)
OF_BUNDLED_PLUGINS = ("barrier", "console", "counter", "cron", "election", "group", "kv", "lock", "queue")


def code(cell: str) -> str:
    found = re.fullmatch(r"`(.+)`", cell)
    assert found is not None, cell
    return found[1]


def test_the_reference_has_every_option_with_its_default_and_the_classes_that_accept_it() -> None:
    listed = {option.name: option for option in load_extension().options()}
    of_all = {"Cluster": config.ClusterOptions, "Node": config.NodeOptions, "Client": config.ClientOptions}
    for kind, options in of_all.items():
        defaults = {field.name: field.default for field in fields(options) if field.name != "namespace"}
        assert defaults.keys() <= {name for name, option in listed.items() if kind in option.accepted_by}
        differing = [name for name, default in defaults.items() if listed[name].default != default]
        assert differing == (["data_dir"] if kind == "Node" else [])
    assert listed["signals"][:3] == ("signals", False, ("Cluster", "Client"))
    assert "```{options}\n```" in section(CONFIGURATION, "Options")


def test_an_option_gets_its_own_explanation_and_not_an_earlier_one_that_mentions_it() -> None:
    meanings = {option.name: option.meaning for option in load_extension().options()}
    assert "``expect``" in meanings["disposable"] and meanings["expect"].startswith("``expect`` is")
    assert "read-only" in meanings["stale"]


def test_the_reference_of_the_json_api_has_the_fields_of_each_route() -> None:
    fields_of = {route.title: route.fields for route in load_extension().routes()}
    assert {"when.op", "then.put.key", "then.delete_prefix"} <= set(fields_of["POST /v1/transactions/kv"]["Body"])
    assert "claims.expires_in" in fields_of["POST /v1/queues/{queue}/claim"]["Response"]
    watch = fields_of["GET /v1/watch/kv"]
    assert "since_revision" in watch["Query"] and "missed" in watch["Response"]
    assert "```{json-routes}\n```" in (DOCS / "reference/json-routes.md").read_text(encoding="utf-8")


def test_the_api_reference_lists_every_public_module() -> None:
    text = "".join(page.read_text("utf-8") for page in (DOCS / "reference/api.md", *DOCS.glob("reference/api/*.md")))
    assert sorted(re.findall(r"module(?:::|\}) (\S+)", text)) == sorted(MODULES)


def test_the_api_reference_hides_each_constructor_that_needs_a_private_object() -> None:
    hides = load_extension("api_origins").has_private_constructor
    shown = [
        name
        for name in dir(tauraft)
        if inspect.isclass(kind := getattr(tauraft, name))
        and inspect.isfunction(kind.__init__)
        and not is_dataclass(kind)
        and {"holder", "caller", "cluster", "tenure"} & inspect.signature(kind).parameters.keys()
        and not hides(f"tauraft.{name.removeprefix('Async')}")
    ]
    assert shown == ["AsyncHold", "Hold"], "say in docs/_ext/api_origins.py where to get the others"


def test_each_member_that_the_api_reference_names_as_an_origin_provides_that_class() -> None:
    attributes = {"RwLock.read", "RwLock.write", "Session.lost"}  # these have no annotation
    for name, members in load_extension("api_origins").RETURNED_BY.items():
        for member in set(members) - attributes - {"KV.batch"}:  # a batch comes from a context manager
            found = attrgetter(member)(tauraft)
            returned = getattr(found, "fget", found).__annotations__["return"]
            assert re.search(rf"\b{name}\b", returned), member


def test_every_public_class_and_method_has_a_docstring() -> None:
    silent = []
    for name in sorted(dir(tauraft)):
        thing = getattr(tauraft, name)
        if name.startswith("_") or not inspect.isclass(thing) or not thing.__module__.startswith("tauraft"):
            continue
        if not thing.__doc__ or thing.__doc__.startswith(f"{name}("):  # ``dataclass`` generated this docstring
            silent.append(name)
        members = {
            member: inspect.getattr_static(thing, member) for member in vars(thing) if not member.startswith("_")
        }
        for member, found in members.items():
            if (inspect.isfunction(found) or isinstance(found, property)) and not inspect.getdoc(found):
                silent.append(f"{name}.{member}")
    assert silent == []
    assert " object at 0x" not in str(inspect.signature(tauraft.Cluster))


def test_help_explains_each_option_where_the_editor_shows_it() -> None:
    """The ``timeout`` option is exempt, because the docstring of the cluster class explains it for all calls."""
    silent = []
    for name in sorted(dir(tauraft)):
        thing = getattr(tauraft, name)
        if name.startswith("_") or not inspect.isclass(thing) or not thing.__module__.startswith("tauraft"):
            continue
        functions = {
            f"{name}.{method}": (found, inspect.getdoc(found) or "")
            for method, found in vars(thing).items()
            if inspect.isfunction(found) and not method.startswith("_")
        }
        if name.removeprefix("Async") in ("Cluster", "Client", "Node"):
            functions[name] = (thing.__init__, inspect.getdoc(thing) or "")
        for where, (function, explained) in functions.items():
            if where.endswith("Schedules.put"):  # its docstring refers to ``cluster.cron`` for the options
                continue
            options = [
                one.name for one in inspect.signature(function).parameters.values() if one.default is not one.empty
            ]
            quoted = set(re.findall(r"\w+", " ".join(re.findall(r"``(.+?)``", explained))))
            silent += [f"{where}({option}=)" for option in options if option not in quoted | {"timeout", "_open_host"}]
    assert silent == []


def test_every_preset_is_described() -> None:
    rows = {code(name): cells for name, *cells in table(section(CONFIGURATION, "Presets"))}
    assert rows == {
        name: [
            f"{preset.heartbeat_s:g} s",
            f"{preset.election_s:g} to {2 * preset.election_s:g} s",
            f"{preset.bootstrap_timeout_s:g} s",
        ]
        for name, preset in config.PRESETS.items()
    }


def test_every_other_variable_is_described() -> None:
    names = {code(name) for name, _ in table(section(CONFIGURATION, "Other variables"))}
    assert names == config.OTHER_VARIABLES | {"TAURAFT_ADDRESSES"}


def test_every_error_is_documented_with_its_code_and_outcome() -> None:
    described = re.findall(r"autoexception:: tauraft\.(\w+)", (DOCS / "reference/api/errors.md").read_text("utf-8"))
    public = [
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and issubclass(kind, errors.TauraftError) and not kind.__name__.startswith("_")
    ]
    assert sorted(described) == sorted(kind.__name__ for kind in public)
    assert all(hasattr(tauraft, name) for name in described)
    (outcome,) = [row[1] for row in table(ERRORS.read_text("utf-8")) if row[0] == "`outcome`"]
    assert re.findall(r"`([A-Z]\w+)`", outcome) == [kind.__name__ for kind in public if kind.outcome == "unknown"]
    for kind in public[1:]:  # the page states that each code is derived from the class name
        assert kind.code == re.sub(r"(?<!^)(?=[A-Z])", "-", kind.__name__).lower()


def test_the_errors_to_exempt_from_status_400_are_refusals() -> None:
    (advice,) = [row[1] for row in table(section(ERRORS, "What to catch")) if row[0].startswith("`Refused`")]
    exempt = re.findall(r"`(\w+)`", advice)
    assert exempt and all(issubclass(getattr(tauraft, name), tauraft.Refused) for name in exempt)


def test_the_exit_codes_of_the_cli_are_documented() -> None:
    described = {cell for cell, _ in table(section(CLI, "Exit codes"))}
    given = {exit_code(kind()) for kind in (errors.WaitTimeout, errors.WrongKey, errors.NoLeader, errors.InvalidOption)}
    assert {str(number) for number in {*given, 0, 1, exit_code(errors.Refused("x"))}} <= described


def test_the_reference_of_the_command_line_has_every_command() -> None:
    found = [name for name, _ in load_extension().commands(root, "tauraft")]
    assert len(found) == len(set(found)) > 20
    assert {name.split()[1] for name in found} == {*COMMANDS, *OF_BUNDLED_PLUGINS}
    assert "```{cli-reference}\n```" in CLI.read_text(encoding="utf-8")


def test_the_table_parser_returns_only_the_body_rows() -> None:
    assert table("| a | b |\n|---|---|\n| 1 | 2 |\n") == [["1", "2"]]
