"""``check_fsm(released=...)`` stops every edit of a released version, and accepts one only if it behaves alike."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tauraft.testing import FSMViolation, Scenario, check_fsm, fsm_check
from tauraft.testing.released import check, observer, search
from tests.docs.recipes import recipe_text
from tests.testing.released.projects import files_in, importable

pytestmark = [pytest.mark.slow, pytest.mark.untimed]

LEDGER = """
from dataclasses import dataclass
from datetime import timedelta
from typing import Annotated
from functools import partial

from tauraft import Refused
from tauraft.commands import Enqueue
from tauraft.fsm import FSM, Context, Index, QueryContext, Table, answers, applies, migrates
from tauraft.fsm.checks import check_count

from . import settings

@dataclass(frozen=True)
class Account:
    cents: int

class Ledger(FSM, name="acme.ledger"):
    accounts: Table[str, Account]
    by_cents: Index[int, str, Account] = Index("accounts", lambda row: row.cents)

    @applies
    def pay(self, context: Context, name: str, cents: Annotated[int, partial(check_count, most=500)]) -> int:
        if not name:
            raise Refused("no-name", "a name is needed")
        total = self.accounts.get(name, Account(0)).cents + cents - settings.FEE
        self.accounts[name] = Account(total)
        context.schedule(name, timedelta(days=30), Ledger.close(name))
        context.run(Enqueue("receipts", b"paid"))
        return total

    @applies
    def close(self, context: Context, name: str) -> None:
        self.accounts.pop(name, None)

    @answers
    def count(self) -> int:
        return len(self.accounts)

class Ledger2(Ledger, version=2):
    bonus: Table[str, int]

    @migrates(Ledger, "accounts")
    def reward(self, name: str, row: Account, context: QueryContext) -> tuple[str, Account]:
        self.bonus[name] = 7
        return name, row
--- app/settings.py
FEE = 3
PASSWORD = "hunter2"
"""
SCRIPT = """
from tauraft.fsm import FSM, Context, Table, applies
from tauraft.testing import MemoryCluster, check_fsm

class Tally(FSM, name="acme.tally"):
    sums: Table[str, int]

    @applies
    def add(self, context: Context, name: str) -> None:
        self.sums[name] = self.sums.get(name, 0) + 1

def test_tally():
    check_fsm(Tally, released="tally-1.txt", examples=1)
    MemoryCluster(plugins=[Tally]).close()

if __name__ == "__main__":
    test_tally()
"""


class Author:
    """Runs the check on edited copies of ``LEDGER``, always with the same file."""

    def __init__(self, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.file = folder / "tests" / "ledger.txt"
        self._folder, self._monkeypatch = folder, monkeypatch

    def check(
        self,
        *edit: str,
        records: bool = False,
        name: str = "Ledger",
        then: Callable[[Any], dict[str, Any]] = lambda _: {},
    ) -> None:
        text = LEDGER
        for old, new in zip(edit[::2], edit[1::2], strict=True):
            assert old in text
            text = text.replace(old, new)
        self._monkeypatch.setenv("TAURAFT_RECORD", "1" if records else "")
        with importable(self._folder / "src", files_in(text)):
            module = importlib.import_module("app.fsm")
            check_fsm(getattr(module, name), released=self.file, examples=1, unreached="ignore", **then(module))

    def refusal(self, *edit: str, **options: Any) -> str:
        """Return the message of a check that must fail, and must leave the file as it is."""
        before = self.file.read_bytes() if self.file.exists() else None
        with pytest.raises(FSMViolation) as raised:
            self.check(*edit, **options)
        assert raised.value.rule == "released"
        assert (self.file.read_bytes() if self.file.exists() else None) == before
        return str(raised.value)


def make_author(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Author:
    """Use short searches, and leave out the three processes of the rule ``hash-order``, which has its own tests."""
    monkeypatch.setattr(check, "EDIT_STEPS", 1_500)
    monkeypatch.setattr(check, "COPY_STEPS", 100)
    monkeypatch.setattr(search, "MEAN_STEP_S", 1)
    monkeypatch.setattr(fsm_check, "first_difference", lambda fsms, sequences: None)
    return Author(folder, monkeypatch)


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    with pytest.MonkeyPatch.context() as monkeypatch:
        first = make_author(tmp_path_factory.mktemp("first"), monkeypatch)
        first.check(records=True)
    return first.file.read_bytes()


@pytest.fixture
def author(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, recorded: bytes) -> Author:
    found = make_author(tmp_path, monkeypatch)
    found.file.parent.mkdir()
    found.file.write_bytes(recorded)
    return found


def test_the_file_has_the_used_constant_and_not_the_password(recorded: bytes) -> None:
    assert b"FEE = 3" in recorded and b"hunter2" not in recorded and b"Ledger2" not in recorded


def test_a_missing_file_fails(author: Author) -> None:
    author.file.unlink()
    assert "does not exist. To release acme.ledger version 1, run this test with TAURAFT_RECORD=1" in author.refusal()


def test_an_edit_fails_with_a_diff(author: Author) -> None:
    author.check("a name is needed", "give a name", "hunter2", "changed")
    message = author.refusal("FEE = 3", "FEE = 4")
    assert "- FEE = 3\n  + FEE = 4" in message and "make it in version 2" in message and "can miss one" in message


def test_a_refactor_and_new_fields_are_accepted(author: Author, capsys: pytest.CaptureFixture[str]) -> None:
    edit = (
        *("cents - settings.FEE", "cents * times + -settings.FEE"),
        *("500)])", "500)], times: int = 1)"),
        *("    cents: int\n", '    cents: int\n    note: str = ""\n'),
    )
    author.refusal(*edit)
    author.check(*edit, records=True)
    assert "Generated steps showed no difference, but they can miss one" in capsys.readouterr().err
    author.check(*edit)


@pytest.mark.parametrize(
    ("old", "new", "difference"),
    [
        ("FEE = 3", "FEE = 4", "The answer differs"),
        ("settings.FEE\n", "settings.FEE * (cents != 377)\n", "cents=377"),
        ("settings.FEE\n", "settings.FEE * (context.wall_time.weekday() < 5)\n", "s pass"),
        ("days=30", "days=31", "The timer"),
        ("if not name:", "if not name or len(name) > 90:", "name='a' * 91"),
        ("self.accounts.pop(name, None)", "pass", "now:      not changed by this step"),
        ('b"paid"', 'b"done"', "The row tauraft.queues/"),
        ("context.run(Enqueue", "(Enqueue", "The row tauraft.queues/"),
        ("row: row.cents", "row: -row.cents", "The row acme.ledger/accounts.by_cents"),
        ('"no-name"', '"nameless"', "now:      the error 'nameless'\n"),
        ("most=500", "most=400", "is no longer valid"),
        ("most=500", "most=600", "the message is invalid"),
        ("def count(", "def size(", "the message count is gone"),
        ("return len(self.accounts)", "return len(self.nothing)", "a crash with AttributeError"),
        ("self.accounts.pop(name, None)", "while name: pass", "does not end (Ledger.close, line"),
    ],
)
def test_a_change_of_behaviour_is_refused(
    author: Author, monkeypatch: pytest.MonkeyPatch, old: str, new: str, difference: str
) -> None:
    monkeypatch.setattr(observer, "MAX_STEP_LINES", 50_000)
    assert difference in author.refusal(old, new, records=True)


def test_the_steps_of_a_difference_are_shortened(author: Author) -> None:
    assert author.refusal("len(self.accounts)", "min(1, len(self.accounts))", records=True).count("  session ") == 3


def test_a_scenario_runs_once_and_leads_to_a_difference(author: Author) -> None:
    calls = []

    def with_scenario(module: Any) -> dict[str, Any]:
        def scenario(steps: Scenario) -> None:
            calls.append(steps.submit(module.Ledger.pay("Ada Lovelace", 10)))

        return {"scenario": scenario}

    edit = "return total", "return total + (name[::-1][:2] == 'e' + name[-2:-1] != name)"
    assert "Ada Lovelace" in author.refusal(*edit, records=True, then=with_scenario)
    author.check("return total", "return +total", records=True, then=with_scenario)
    assert calls == [8, 7]


def test_an_edited_migration_is_refused(author: Author) -> None:
    assert "has the code of acme.ledger version 1" in author.refusal(name="Ledger2", records=True)
    author.file.unlink()
    author.check(name="Ledger2", records=True, then=lambda module: {"upgrade_from": module.Ledger})
    assert "upgrades to version 2" in author.refusal("[name] = 7", "[name] = 8", name="Ledger2", records=True)


@pytest.mark.parametrize("key", ["int", "tuple[int, int]"])
def test_the_manuals_new_row_type_is_recorded_and_compared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    file, page = make_author(tmp_path, monkeypatch).file, "plugins/plugin-versions.md"
    monkeypatch.setenv("TAURAFT_RECORD", "1")
    second = recipe_text(page, "def split_authors").partition("with SimulatedCluster")[0]
    if key != "int":
        second = second.replace("int, Book]", f"{key}, Book]").replace("return id,", "return (id, 0),")
        second = second.replace("books[id]", "books[id, 0]").replace("tuple(id for", "tuple(id[0] for")

    def record(text: str) -> None:
        with importable(tmp_path, {"library_v1.py": recipe_text(page, "class LibraryV1"), "library.py": text}):
            module = importlib.import_module("library")
            check_fsm(module.Library, upgrade_from=module.LibraryV1, released=file, examples=1, unreached="ignore")

    record(second)
    record(second.replace("for id, book in", "for id, _ in"))
    with pytest.raises(FSMViolation, match="upgrades to version 2"):
        record(second.replace("book.isbn)\n\n    @applies", "None)\n\n    @applies"))


def test_the_manuals_test_writes_beside_itself_and_notices_a_text_that_crashes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_author(tmp_path, monkeypatch)
    page = "plugins/plugin-versions.md"
    test = recipe_text(page, "def test_kiosk").replace('.txt")', '.txt", examples=5)')
    refusal = 'if id not in self.totals and count % 2:\n            raise Refused("odd", "no")\n        '
    line = "self.totals[id] = count * 10"
    kiosk = "from tauraft import Refused\n" + recipe_text(page, "class KioskV2").replace(line, refusal + line)

    def run(text: str, records: str) -> None:
        monkeypatch.setenv("TAURAFT_RECORD", records)
        with importable(tmp_path, {"acme_kiosk.py": text, "kiosk_test.py": test}):
            importlib.import_module("kiosk_test").test_kiosk()

    run(kiosk, "1")
    assert sorted(one.name for one in tmp_path.glob("*.txt")) == ["kiosk-1.txt", "kiosk-2.txt"]
    with pytest.raises(AssertionError) as raised:
        run(kiosk.replace('"no"', 'f"{self.totals[id]}"'), "")
    assert not isinstance(raised.value, FSMViolation)


def test_a_secret_is_hidden_in_a_diff_and_named_when_it_is_recorded(
    author: Author, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    edit = "FEE = 3", 'CONFIG = {"fee": 3, "db_password": "sesame", "max_tokens": 5}\nFEE = CONFIG["FEE".lower()]'
    message = author.refusal(*edit)
    assert "'db_password': <hidden>" in message and "sesame" not in message
    monkeypatch.chdir(author.file.parent)
    author.file = Path("new.txt")
    author.check(*edit, records=True)
    assert (
        f"in {Path.cwd() / 'new.txt'}; commit that file. The file has the value of db_password;"
        in capsys.readouterr().err
    )


def test_a_damaged_file_is_kept(author: Author) -> None:
    author.file.write_bytes(author.file.read_bytes().replace(b"FEE = 3", b"FEE = 4"))
    assert "its checksum does not match" in author.refusal("FEE = 3", "FEE = 4", records=True)


@pytest.mark.parametrize(
    ("new", "cause"),
    [
        (
            "import pathlib\nFEE = int(pathlib.Path(__file__).with_name('fee.txt').read_text())\n--- app/fee.txt\n3\n--- app/x.py",
            "FileNotFoundError",
        ),
        ("FEE = __import__('fe' + 'es').FEE\n--- fees.py\nFEE = 3\n--- app/x.py", "fees is not in the copy"),
    ],
    ids=["a data file", "a computed import"],
)
def test_code_that_cannot_run_from_a_copy_is_not_recorded(author: Author, new: str, cause: str) -> None:
    message = author.refusal("FEE = 3", new, records=True)
    assert "cannot run from a copy" in message and cause in message and "in app" in message


def test_a_plugin_in_a_script_is_recorded_and_then_passes_as_a_module(tmp_path: Path) -> None:
    script = tmp_path / "test_tally.py"
    script.write_text(SCRIPT, encoding="utf-8")
    for command, records in (([script], "1"), (["-m", "pytest", "-q", "--import-mode=importlib"], "")):
        environment = {**os.environ, "TAURAFT_RECORD": records}
        done = subprocess.run([sys.executable, *command], cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr
    assert "check_fsm(" not in (tmp_path / "tally-1.txt").read_text(encoding="utf-8")
