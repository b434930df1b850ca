"""Plugins work in a notebook, where cells run again, and where classes have no file."""

import sys
from pathlib import Path, PurePosixPath
from types import ModuleType

import pytest

from tauraft.testing import FSMViolation, MemoryCluster, check_fsm
from tests.testing import bad_fsms


@pytest.fixture
def notebook(monkeypatch):
    module = ModuleType("notebook")
    monkeypatch.setitem(sys.modules, "notebook", module)
    exec(compile(Path(bad_fsms.__file__).read_text(encoding="utf-8"), "<cell 1>", "exec"), vars(module))
    return module


def test_check_fsm_detects_a_side_effect_in_a_notebook_class(notebook):
    with pytest.raises(FSMViolation) as raised:
        check_fsm(notebook.Sleeps, examples=3)
    assert raised.value.rule == "io"


def test_lines_of_a_cell_that_never_ran_are_reported(notebook):
    cell = """
class Rare(FSM, name="bad.counter"):
    @applies(Add)
    def add(self, command, context):
        if context.revision < 0:
            return 1
        return 0
"""
    exec(compile(cell, "<cell 2>", "exec"), vars(notebook))
    assert list(check_fsm(notebook.Rare, examples=3).missed_lines.values()) == [(6,)]


def test_an_edited_cell_can_register_a_library_class_again(notebook):
    cell = """
from tauraft.fsm import Table, register_type
register_type(Path, name="bad.Path", stored_as={stored_as}, encode=lambda path: {encode}, decode=lambda raw: {decode})
@dataclass(frozen=True)
class Keep(Command[tuple[Path, ...]], fsm="bad.paths"):
    path: Path
class Paths(FSM, name="bad.paths"):
    paths: Table[int, Path]
    @applies(Keep)
    def keep(self, command, context):
        self.paths[0] = command.path
        return (self.paths[0],)
"""
    notebook.Path = type("Path", (PurePosixPath,), {})  # it outlives the cell, as an imported class does
    editions = [("str", "str(path)", "Path(raw)", "a/b"), ("tuple[str, ...]", "path.parts", "Path(*raw)", ["a", "b"])]
    for stored_as, encode, decode, stored in editions:
        source = cell.format(stored_as=stored_as, encode=encode, decode=decode)
        exec(compile(source, "<cell 2>", "exec"), vars(notebook))
        with MemoryCluster(plugins=[notebook.Paths]) as cluster:
            assert cluster.submit(notebook.Keep(notebook.Path("a/b"))) == (notebook.Path("a/b"),)
            assert cluster.browse("bad_paths_paths").items[0]["value"] == stored
