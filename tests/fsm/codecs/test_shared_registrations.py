"""Plugins that register the same class each keep their own stored form, whatever else the process has imported."""

import sys
from dataclasses import dataclass
from types import ModuleType

import pytest

from tauraft.fsm import TableName
from tauraft.fsm.codecs.codec import compile_codec
from tauraft.fsm.codecs.payloads import encode_answer, encode_message
from tauraft.server.sql.columns import sql_type
from tauraft.server.state_machine import Registry
from tauraft.testing import MemoryCluster

REGISTER = """
from tauraft.fsm import register_type
register_type(Port, name=TYPE_NAME, stored_as=FORM, encode=lambda port: FORM(port.number), decode=Port)
"""
PLUGIN = """
from dataclasses import dataclass
from tauraft.fsm import FSM, Command, Table, applies
@dataclass(frozen=True)
class Join(Command[Port], fsm=NAME):
    port: Port
class Hosts(FSM, name=NAME):
    hosts: Table[str, Row]
    either: Table[str, Port | bool]
    @applies(Join)
    def join(self, command, context):
        self.hosts["k"] = Row((command.port,))
        return command.port
"""


@pytest.fixture
def importer(monkeypatch):
    def new_process():
        """Return a function that imports modules which share a class that nobody has registered yet."""

        class Port:
            def __init__(self, number):
                self.number = int(number)

        @dataclass(frozen=True)
        class Row:
            ports: tuple[Port, ...]

        def load(module_name, source, **names):
            module = ModuleType(module_name)
            monkeypatch.setitem(sys.modules, module_name, module)
            vars(module).update(Port=Port, Row=Row, **names)
            exec(source, vars(module))
            return module

        return load

    return new_process


def in_one_module(load, owner, form):
    return load(f"{owner}_hosts", REGISTER + PLUGIN, NAME=f"{owner}.hosts", TYPE_NAME=f"{owner}.Port", FORM=form)


def in_two_modules(load, owner, form):
    load(f"{owner}_types", REGISTER, TYPE_NAME=f"{owner}.Port", FORM=form)
    return load(f"{owner}_fsm", PLUGIN, NAME=f"{owner}.hosts")


def of_one_owner_with_one_name(load, part, form):
    load(f"{part}.types", REGISTER, TYPE_NAME="initech.Port", FORM=form)
    return load(f"{part}.fsm", PLUGIN, NAME=f"initech.{part}")


def stored_forms(plugin):
    join, (hosts, either) = plugin.Join(plugin.Port(80)), plugin.Hosts().tables()
    return (
        Registry([plugin.Hosts]).supported(),
        encode_message(join),
        encode_answer(join, join.port),
        hosts.row_codec.encode(plugin.Row((join.port,))),
        sql_type(either.row_codec.schema).to_json(join.port),
    )


@pytest.mark.parametrize("layout", [in_one_module, in_two_modules, of_one_owner_with_one_name])
@pytest.mark.parametrize("step", [1, -1])
def test_another_plugins_registration_changes_no_digest_and_no_byte(importer, layout, step):
    wanted = [("acme", str), ("globex", int)][::step]
    alone = [stored_forms(layout(importer(), *one)) for one in wanted]
    load = importer()
    assert [stored_forms(plugin) for plugin in [layout(load, *one) for one in wanted]] == alone


def test_browsing_and_watching_use_the_form_that_each_plugin_registered(importer):
    load = importer()
    acme, globex = in_one_module(load, "acme", str), in_one_module(load, "globex", int)
    with MemoryCluster(plugins=[acme.Hosts, globex.Hosts]) as cluster:
        for plugin in (acme, globex):
            cluster.submit(plugin.Join(plugin.Port(80)))
        shown = [list(cluster.browse(f"{owner}_hosts_hosts").items[0]["ports"]) for owner in ("acme", "globex")]
        with cluster.watch(TableName("globex.hosts", "hosts", str, globex.Row), with_state=True) as watch:
            ((_, row),) = next(iter(watch)).rows
    assert shown == [["80"], [80]] and row.ports[0].number == 80


def test_a_plugin_that_could_mean_either_registration_is_refused(importer):
    load = importer()
    in_one_module(load, "acme", str)
    in_one_module(load, "globex", int)
    with pytest.raises(TypeError, match=r"registered as 'acme\.Port' and as 'globex\.Port'"):
        load("hooli_hosts", PLUGIN, NAME="hooli.hosts")


def test_a_notebook_cell_with_a_registration_can_run_again(importer):
    load = importer()
    first, _ = [load("cell", REGISTER, TYPE_NAME="acme.Port", FORM=str) for _ in range(2)]
    assert compile_codec(first.Port, "acme.hosts").pack(first.Port(80)) == "80"
