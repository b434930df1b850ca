"""Tests programs that PyInstaller has frozen.

The soak test needs PyInstaller, which may be in the directory ``PYINSTALLER_PACKAGES``. `make soak` installs it.
"""

from __future__ import annotations

import os
import pkgutil
import runpy
import subprocess
import sys
import tomllib
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

import tauraft
from tauraft.cli.main import root
from tauraft.engine.supervisor import Supervisor
from tauraft.hookspecs.plugin_finder import OWN_PLUGINS
from tauraft.node import first_release

ROOT = Path(__file__).parent.parent.parent

# The program never imports this plugin, so only its entry point leads to it.
PLUGIN = """
from tauraft.fsm import FSM, Table

class Notes(FSM, name="acme.notes", version=1):
    notes: Table[str, str]
"""
JOBS = "def report(tick): ..."
PROGRAM = """
import json, sys, tarfile, threading
import tauraft, jobs

if sys.argv[1:]:
    from tauraft.cli.main import main
    main()

def error_of(call):
    try:
        call()
    except tauraft.TauraftError as error:
        return str(error)

def in_script(tick): ...

cluster, has_run = tauraft.Cluster("/raft/app", data_dir="data", expect=1), threading.Event()
cluster.cron("* * * * * *", name="plain", timezone="Europe/Berlin")(lambda tick: has_run.set())
cluster.cron("@yearly", name="spawned", process="spawn")(jobs.report)
assert "frozen" in error_of(lambda: cluster.cron("@yearly", name="script", process="spawn")(in_script))
with cluster, cluster.lock("reports"):
    assert has_run.wait(60)
    assert "frozen" in error_of(lambda: cluster.sql("SELECT 1"))
    cluster.schedules.trigger("spawned")
    while not (errors := [run.error for run in cluster.schedules.history("spawned") if run.error]):
        threading.Event().wait(0.1)
    assert "frozen" in errors[0], errors
    count = cluster.counter("starts").add(1)
    with open("app.tar", "wb") as file:
        file.writelines(cluster.backup())
with tarfile.open("app.tar") as backup:
    assert "acme.notes" in json.load(backup.extractfile(backup.getmembers()[0]))["plugins"]
print(tauraft.__version__, count)
"""


@pytest.mark.soak
@pytest.mark.libpython
@pytest.mark.timeout(1800)
def test_a_frozen_program_runs_with_its_plugins_and_says_what_it_cannot_do(tmp_path: Path) -> None:
    files = {
        "app.py": PROGRAM,
        "jobs.py": JOBS,
        "installed/acme_notes.py": PLUGIN,
        "installed/acme_notes-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: acme-notes\nVersion: 1\n",
        "installed/acme_notes-1.dist-info/entry_points.txt": "[tauraft]\nnotes = acme_notes:Notes\n",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "TAURAFT_STATE_DIR": str(tmp_path / "state")}

    def run(*command: str, **variables: str) -> str:
        done = subprocess.run(command, cwd=tmp_path, env=environment | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr[-5_000:]
        return done.stdout

    path = os.pathsep.join(filter(None, [str(tmp_path / "installed"), os.environ.get("PYINSTALLER_PACKAGES")]))
    # Without the library path, PyInstaller bundles the system's OpenSSL instead of the one that conda's Python needs.
    building = {"PYTHONPATH": path, "LD_LIBRARY_PATH": str(Path(sys.base_prefix, "lib"))}
    run(sys.executable, "-m", "PyInstaller", "app.py", **building)
    assert run("dist/app/app") == f"{tauraft.__version__} 1\n"
    assert "is restored" in run("dist/app/app", "--data-dir", "restored", "restore", "app.tar")
    run(sys.executable, "-m", "PyInstaller", "--onefile", "--distpath", "single", "app.py", **building)
    assert run("single/app") == f"{tauraft.__version__} 2\n"


def test_the_hook_covers_the_bundled_plugins_and_the_public_classes(monkeypatch: pytest.MonkeyPatch) -> None:
    def collect_submodules(package: str, is_wanted=bool) -> list[str]:
        return [name for name in needed if name.partition(".")[0] == package and is_wanted(name)]

    needed = {*OWN_PLUGINS.values(), *tauraft._EXPORTS}
    helpers = Mock(collect_submodules=collect_submodules, collect_entry_point=lambda group: ([], []))
    helpers.collect_data_files.return_value = helpers.copy_metadata.return_value = []
    monkeypatch.setitem(sys.modules, "PyInstaller.utils.hooks", helpers)
    points = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["entry-points"]
    (folder,) = pkgutil.resolve_name(points["pyinstaller40"]["hook-dirs"])()
    assert needed <= set(runpy.run_path(f"{folder}/hook-tauraft.py")["hiddenimports"])


class TestWithoutAnInterpreter:
    @pytest.fixture(autouse=True)
    def frozen(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(sys, "frozen", True, raising=False)

    def test_a_spawned_job_in_the_script_is_refused(self, tauraft_cluster, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setitem(sys.modules, "__main__", script := ModuleType("__main__"))
        exec("def report(tick): ...", vars(script))
        with pytest.raises(tauraft.InvalidArgument, match="frozen program"):
            tauraft_cluster.cron("@daily", name="report", process="spawn")(script.report)

    def test_a_spawned_run_advises_removing_the_option(self) -> None:
        with pytest.raises(OSError, match="frozen program lacks; remove that option"):
            Supervisor.spawn_function(Mock(), Mock(), Mock())

    def test_the_demo_does_not_start_the_program_again(self) -> None:
        assert "frozen program" in CliRunner().invoke(root, ["demo"]).output

    def test_a_migration_does_not_start_the_program_again(self) -> None:
        with pytest.raises(tauraft.errors.DataDirectoryError, match="frozen program"):
            first_release._replay("code", {}, "folder")
