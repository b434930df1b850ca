"""The copy of a class has all the code that the class uses, and nothing that merely stands beside that code."""

from __future__ import annotations

import importlib
import textwrap
from pathlib import Path

import pytest

from tauraft.testing.released.project import Project
from tauraft.testing.released.record import Record
from tauraft.testing.released.used_code import Untraceable, used_code
from tests.testing.released.projects import files_in, importable

ROOT = [("app.fsm", "Machine")]


def record_of(folder: Path, files: dict[str, str]) -> Record:
    with importable(folder, files):
        return Record.of("a.b", 1, ROOT, used_code(Project(["app.fsm"]).source_of, ROOT, [*ROOT, ("app.base", "Base")]))


def result_of(folder: Path, files: dict[str, str]) -> object:
    with importable(folder, files):
        return importlib.import_module("app.fsm").Machine().run()


def returning(expression: str, text: str) -> dict[str, str]:
    files = files_in(text)
    files["app/fsm.py"] += f"\nclass Machine:\n    def run(self, password=0):\n        return {expression}\n"
    return files


SETTINGS = '\n--- app/settings.py\nFEE = 111\nPASSWORD = "SECRET"\n'
# The class uses the number 111 of each project, and none of its secrets.
PROJECTS = {
    "a constant": returning("FEE", 'FEE = 111; KEY = "SECRET"  # SECRET'),
    "a tuple assignment": returning("FEE", 'FEE, KEY = 111, "SECRET"'),
    "a parameter with the name of a secret": returning("FEE + password", 'FEE = 111\npassword = "SECRET"'),
    "a comprehension": returning("[key for key in KEYS]", 'KEYS = [111]\nkey = "SECRET"'),
    "an imported name": returning("FEE", "from app.settings import FEE, PASSWORD" + SETTINGS),
    "a relative import": returning("fee", "from .settings import FEE as fee, PASSWORD" + SETTINGS),
    "an imported module": returning("settings.FEE", "from . import settings" + SETTINGS),
    "a dotted import": returning("app.settings.FEE", "import app.settings" + SETTINGS),
    "a top-level module": returning("s.FEE", "import settings as s" + SETTINGS.replace("app/", "")),
    "getattr with a literal": returning('getattr(settings, "FEE", 0)', "from . import settings" + SETTINGS),
    "a module as an argument": returning("fee(settings)", "from . import settings\nfee = lambda s: s.FEE" + SETTINGS),
    "a star import": returning("FEE", "from .settings import *" + SETTINGS + '__all__ = ["FEE", "PASSWORD"]'),
    "a star import of a library": returning("floor(111)", 'from math import *\nKEY = "SECRET"'),
    "a re-export": returning("FEE", "from app import FEE\n--- app/__init__.py\nfrom .settings import *" + SETTINGS),
    "an import in a function": returning(
        "fee()", "def fee():\n    from . import settings\n    return settings.FEE" + SETTINGS
    ),
    "a namespace package": returning("FEE", "from company.rules import FEE" + SETTINGS.replace(
        "app/settings", "company/rules"
    )),
    "the same name in two modules": returning(
        "FEE", 'from .settings import FEE\nfrom . import other' + SETTINGS + '--- app/other.py\nFEE = "SECRET"'
    ),
    "a settings class": returning("Config.FEE", 'class Config:\n    FEE = 111\n    KEY = "SECRET"'),
    "a settings object": returning("config.fee()", """
        class Defaults:
            BASE = 111
            KEY = "SECRET"
        class Config(Defaults):
            def fee(self): return self.BASE
            def url(self): return "SECRET"
        config = Config()
        """),
    "a settings dataclass": returning("config.fee", """
        from dataclasses import dataclass
        @dataclass(frozen=True)
        class Config:
            key: str = "SECRET"
            fee: int = 111
        config = Config()
        """),
    "the arguments of a settings dataclass": returning("config.fee, config.total()", """
        from dataclasses import dataclass
        @dataclass
        class Config:
            key: str
            fee: int
            token: str = ""
            tax: int = 0
            def total(self): return self.tax
        config = Config(key="SECRET", fee=111, token="SECRET", tax=2)
        """),
    "a field that is only set by position": returning("Row(1, 2) == Row(1)", """
        from dataclasses import dataclass
        @dataclass
        class Row:
            a: int
            b: int = 111
            def label(self): return "SECRET"
        """),
    "a dict": returning('CONFIG["fee"], CONFIG.get("tax")', """
        KEY = "SECRET"
        CONFIG = {"fee": 111, "key": KEY}
        CONFIG["token"] = "SECRET"
        CONFIG["tax"] = 2
        """),
    "an update with literal keys": returning('CONFIG["fee"], CONFIG["tax"]', """
        CONFIG = {"fee": 1, "tax": 2, "key": "SECRET"}
        CONFIG.update(fee=111)
        CONFIG.update({"tax": 3})
        CONFIG.update(key="SECRET")
        """),
    "an update of another object": returning("config.fee", """
        class Config:
            KEY = "SECRET"
            def update(self, fee): self.fee = fee
        config = Config()
        config.update(fee=111)
        """),
    "a dict of dicts": returning('CONFIG["shop"]["fee"]', 'CONFIG = {"shop": {"fee": 111, "key": "SECRET"}}'),
    "a namespace": returning("C.fee", 'from types import SimpleNamespace\nC = SimpleNamespace(fee=111, key="SECRET")'),
    "a dict with a computed key": returning('FEES["a" * 2]', 'FEES = dict(aa=111)\nKEYS = {"aa": "SECRET"}'),
    "several statements": returning("FEES", """
        FEES = {}
        FEES.update(a=1)
        for name in "bc":
            if name == "b":
                continue
            FEES[name] = 111
            KEY = "SECRET"
        del FEES["a"]
        print(end="" if FEES else "SECRET")
        """),
    "a function that fills a global": returning("FEES, TAX", """
        FEES, TAX = [], 0
        def fill(fees): fees.append(2)
        def setup():
            global TAX
            TAX = 111
        def connect(*arguments): pass
        fill(FEES)
        setup()
        connect(FEES, "SECRET")
        """),
    "a change of another module": returning("settings.FEE", "from . import settings\nsettings.FEE += 111" + SETTINGS),
    "a conditional": returning("FEE", """
        import sys
        if sys.maxsize:
            FEE = 111
            KEY = "SECRET"
        else:
            KEY = "SECRET"
        if __name__ == "__main__":
            FEE = "SECRET"
        """),
    "an optional import": returning("FEE", """
        try:
            import no_such_module
            KEY = "SECRET"
        except ImportError:
            FEE = 111
        else:
            FEE = 0
        """),
    "an import for type checkers": returning("fee()", """
        from typing import TYPE_CHECKING
        if TYPE_CHECKING:
            from .settings import PASSWORD
        def fee() -> "PASSWORD": return 111
        """ + textwrap.indent(SETTINGS, " " * 8)),
    "a decorator": returning("fee()", """
        KEY = "SECRET"
        def doubled(function): return lambda: 111 * function()
        @doubled
        def fee(): "SECRET"; return 2
        """),
    "a registry that another module fills": returning("[rule() for rule in RULES]", """
        from .registry import RULES
        from . import rules  # noqa
        --- app/registry.py
        RULES = []
        def rule(function):
            RULES.append(function)
            return function
        --- app/rules/__init__.py
        from . import gold
        --- app/rules/gold.py
        from ..registry import rule
        KEY = "SECRET"
        @rule
        def gold(): return 111
        --- app/end.py
        """),
    "singledispatch": returning("fee(1)", """
        from functools import singledispatch
        @singledispatch
        def fee(value): return 0
        @fee.register
        def _(value: int): return 111
        KEY = "SECRET"
        """),
    "subclasses that register themselves": returning("[one.fee for one in Rule.known]", """
        class Rule:
            known = []
            def __init_subclass__(cls): cls.known.append(cls)
        class Gold(Rule):
            fee = 111
        KEY = "SECRET"
        """),
    "functions that are chosen by name": returning('getattr(rules, "go" + "ld")()', """
        from . import rules
        KEY = "SECRET"
        --- app/rules.py
        def gold(): return 111
        """),
    "a base class with constants": files_in("""
        from .base import Base
        class Machine(Base):
            KEY = "SECRET"
        --- app/base.py
        class Base:
            FEE = 111
            TOKEN = "SECRET"
            def run(self): return getattr(self, "_" + "fee")()
            def _fee(self): return self.FEE
        """),
    "an error whose text is used": returning("text()", """
        KEY = "SECRET"
        def text():
            try:
                raise ValueError("111")
            except ValueError as error:
                return str(error)
        """),
    "a script that runs a cluster": returning("FEE", """
        from contextlib import nullcontext
        FEE = 111
        with nullcontext(["SECRET", FEE]) as cluster:
            cluster.append(FEE)
        """),
}  # fmt: skip


@pytest.mark.parametrize("name", PROJECTS)
def test_the_copy_works_notices_an_edit_and_has_no_secret(tmp_path: Path, name: str) -> None:
    files = PROJECTS[name]
    record = record_of(tmp_path / "original", files)
    assert "SECRET" not in record.to_text()
    assert result_of(tmp_path / "copy", dict(record.files)) == result_of(tmp_path / "original", files)
    assert record.diff(record_of(tmp_path / "edited", {path: files[path].replace("111", "222") for path in files}))


def test_a_module_whose_values_are_read_by_computed_names_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Untraceable, match=r"module app\.settings, so it may or may not use FEE, PASSWORD"):
        record_of(tmp_path, returning('getattr(settings, "F" + "EE")', "from . import settings" + SETTINGS))


RELEASED = '''
import tauraft
from decimal import Decimal, ROUND_UP
from tauraft import NotHolder, Refused
LOW = 1
HIGH = 2
class Empty(Refused):
    def __init__(self, name):
        super().__init__("empty", f"{name} is empty")
class Full(Refused):
    """No room."""
def low(): return Decimal(LOW), ROUND_UP
def high(): return HIGH
class Machine:
    def run(self, name):
        assert name, "no name"
        return low(), high(), Empty(name), Full("full", "is full"), NotHolder("not held"), tauraft.Refused("no", "never")
'''


@pytest.mark.parametrize(
    ("old", "new", "is_edit"),
    [
        ("LOW = 1", "LOW = (  # a comment\n    0x1\n)", False),
        ("No room.", "There is no room.", False),
        ("\n", "\r\n", False),
        ("\nimport tauraft", "\ufeffimport tauraft", False),
        ("Decimal, ROUND_UP", "ROUND_UP, ROUND_DOWN, Decimal", False),
        ("LOW = 1\nHIGH = 2", "HIGH = 2\nLOW = 1", False),
        ("{name} is empty", "nothing is in {name!r} ({len(name)})", False),
        ('"is full"', 'message=f"{name} is full"', False),
        ('"not held"', '"lost"', False),
        (', "never"', "", False),
        ('"no name"', '"a name is needed"', False),
        ("class Machine:", "def label(): pass\nclass Machine:", False),
        ('"never")\n', '"never")\nclass Machine2(Machine):\n    def run(self): pass\n', False),
        ('"empty"', '"void"', True),
        ('"no"', '"yes"', True),
        ('"never"', 'f"{name.pop()}"', True),
        ("from decimal", "from _pydecimal", True),
        ("HIGH = 2", "HIGH = 2\nHIGH += 1", True),
        ('"never")\n', '"never")\nMachine.run = None\n', True),
    ],
)
def test_only_a_change_of_used_code_is_an_edit(tmp_path: Path, old: str, new: str, is_edit: bool) -> None:
    assert old in RELEASED
    released = record_of(tmp_path / "old", files_in(RELEASED))
    edited = record_of(tmp_path / "new", {"app/__init__.py": "", "app/fsm.py": RELEASED.replace(old, new)})
    assert bool(released.diff(edited)) is is_edit


SHARED = """
import copy
FEE, NAMES, RATES = 1, ["a"], {"late": {"cents": 5}, "other": {}}
class Limits:
    sizes = [1]
"""


@pytest.mark.parametrize(
    "added",
    [
        "NEW = NAMES; NEW.append('b')",
        "NEW: list = NAMES; NEWER = NEW; NEWER[0] = 'b'",
        "NEW = NAMES; NEW += ['b']",
        "NEW = RATES; NEW |= {'late': 6}",
        "NEW = RATES; NEW.update(late=6)",
        "NEW = RATES['late']; NEW['cents'] = 6",
        "NEW = RATES['late']; NEW |= {'cents': 6}",
        "NEW = RATES.copy(); NEW['late']['cents'] = 6",
        "NEW = copy.copy(RATES); NEW['late'].clear()",
        "NEW = {**RATES}; del NEW['late']['cents']",
        "class New:\n    names = NAMES\n    names += ['b']",
        "class New:\n    names = NAMES\nNew.names.append('b')",
        "class New(Limits): pass\nNew.sizes.append(2)",
        "def setup():\n    names = NAMES\n    names.append('b')\nsetup()",
        "def fill(given):\n    names = given\n    names.append('b')\nfill(NAMES)",
        "def fill(given): given += ['b']\nfill(NAMES)",
        "def fill(given): given.update(late=6)\nfill(RATES)",
        # The remaining ones leave the used objects as they are.
        "NEW = FEE; NEW += 1",
        "def more(fee): fee += 1\nmore(FEE)",
        "NEW = NAMES; NEW = NEW + ['b']",
        "NEW = NAMES[:]; NEW += ['b']",
        "NEW = list(NAMES); NEW.append('b')",
        "NEW = RATES.copy(); NEW['late'] = 6",
        "NEW = RATES; NEW['unused'] = 6",
        "NEW = RATES['other']; NEW['cents'] = 6",
        "NEW = copy.deepcopy(RATES); NEW['late']['cents'] = 6",
        "class New(Limits): pass\nNew.sizes = [2]",
        "class New(Limits):\n    sizes = []\nNew.sizes.append(2)",
        "A = []; B = A; A = B; A.append(1)",
    ],
)
def test_a_change_through_an_alias_is_an_edit_if_it_reaches_a_used_object(tmp_path: Path, added: str) -> None:
    old, new = (returning("FEE, NAMES, RATES['late'], Limits.sizes", text) for text in (SHARED, SHARED + added))
    released, edited = record_of(tmp_path / "old", old), record_of(tmp_path / "new", new)
    result = result_of(tmp_path / "new", new)
    assert bool(released.diff(edited)) is (result != result_of(tmp_path / "old", old))
    assert result_of(tmp_path / "copy", dict(edited.files)) == result


def test_an_installed_plugin_includes_its_own_distribution_and_no_other(tmp_path: Path) -> None:
    files = returning(
        "rules.FEE + library.TAX", "import library, rules\n--- rules.py\nFEE = 1\n--- library.py\nTAX = 2"
    )
    files["app-1.dist-info/RECORD"] = "app/__init__.py,,\napp/fsm.py,,\nrules.py,,\n"
    files["library-1.dist-info/RECORD"] = "library.py,,\n"
    assert list(record_of(tmp_path / "site-packages", files).files) == ["app/fsm.py", "app/__init__.py", "rules.py"]


def test_an_f_string_keeps_the_quotes_that_every_python_can_read(tmp_path: Path) -> None:
    written = """f"{dict(a=1)['a']}\""""
    assert written in record_of(tmp_path, returning(written, "")).to_text()
