"""Tests that pyproject.toml, the lock file and the entry points agree with each other and with the source tree."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import tomllib
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from tauraft.hookspecs.plugin_finder import OWN_PLUGINS

ROOT = Path(__file__).parent.parent.parent
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
LOCK = (ROOT / "requirements.lock").read_text(encoding="utf-8")
LIBP2P_LOCK = (ROOT / "requirements-libp2p.lock").read_text(encoding="utf-8")
DISTRIBUTIONS = packages_distributions()
PACKAGES = tuple(PROJECT["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"])


def normal(requirement: str) -> str:
    """Return the normalized package name of a requirement."""
    return re.split(r"[^A-Za-z0-9._-]", requirement)[0].lower().replace("_", "-").replace(".", "-")


def locked() -> set[str]:
    return {normal(line) for line in LOCK.splitlines() if re.match(r"[A-Za-z0-9]", line)}


def imported_by(source: Path) -> set[str]:
    """Return the third-party distributions that a file imports."""
    found = set()
    for node in ast.walk(ast.parse(source.read_text(encoding="utf-8"))):
        if isinstance(node, ast.Import):
            found |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            found.add(node.module.partition(".")[0])
    found -= sys.stdlib_module_names | {Path(package).name for package in PACKAGES}
    return {distribution for name in found for distribution in DISTRIBUTIONS.get(name, [name])}


@pytest.mark.parametrize("package", PACKAGES)
def test_every_package_has_a_py_typed_marker(package: str) -> None:
    assert (ROOT / package / "py.typed").is_file()


@pytest.mark.slow
@pytest.mark.untimed
def test_every_imported_package_is_a_declared_dependency() -> None:
    project = PROJECT["project"]
    declared = {normal(requirement) for requirement in project["dependencies"]}
    declared |= {normal(requirement) for extra in project["optional-dependencies"].values() for requirement in extra}
    files = {file for package in PACKAGES for file in (ROOT / package).rglob("*.py")}
    hooks = {file for file in files if file.match("pyinstaller/hook-*.py")}  # only PyInstaller runs these
    assert {normal(name) for file in hooks for name in imported_by(file)} == {"pyinstaller"}
    imported = {name for file in files - hooks for name in imported_by(file)}
    # pytest and hypothesis are exempt: tauraft.testing runs in users' test suites, which install them.
    assert {normal(name) for name in imported} <= declared | {"pytest", "hypothesis"}


def test_the_lock_file_pins_every_dependency_with_a_hash() -> None:
    wanted = {normal(requirement) for requirement in PROJECT["project"]["dependencies"]}
    wanted |= {normal(requirement) for requirement in PROJECT["dependency-groups"]["dev"]}
    assert wanted <= locked()
    requirements = re.split(r"\n(?=[A-Za-z0-9])", LOCK.partition("make lock\n")[2])
    assert all("--hash=sha256:" in requirement for requirement in requirements)


def test_the_lock_files_contain_no_local_path_or_index_url() -> None:
    assert re.findall(r"https?://|file:|^-|(?<!\w)/\w+/", LOCK + LIBP2P_LOCK, flags=re.MULTILINE) == []


def test_the_environment_with_libp2p_differs_in_no_version_except_that_of_zeroconf() -> None:
    ours, theirs = (dict(re.findall(r"(?m)^(\S+)==(\S+)", lock)) for lock in (LOCK, LIBP2P_LOCK))
    assert "libp2p" in theirs.keys() - ours.keys()
    assert {name for name in ours.keys() & theirs.keys() if ours[name] != theirs[name]} <= {"zeroconf"}


def test_every_bundled_plugin_is_listed() -> None:
    folders = (ROOT / "plugins" / "tauraft_plugins").glob("*/__init__.py")
    # A folder without hooks, such as partitions, is registered by another plugin.
    plugins = {path.parent.name for path in folders if "@hookimpl" in path.read_text(encoding="utf-8")}
    of_integrations = {name: f"tauraft_integrations.{name}" for name in ("windows", "znodes")}
    listed = {**{name: f"tauraft_plugins.{name}" for name in plugins}, **of_integrations}
    assert listed == OWN_PLUGINS


def test_files_exempt_from_ruffs_rules_exist() -> None:
    """When a file is renamed, its exemption must not remain under the old name."""
    ruff = PROJECT["tool"]["ruff"]
    patterns = [*ruff["lint"]["per-file-ignores"], *ruff["extend-exclude"]]
    assert patterns
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []


@pytest.mark.slow
def test_the_wheel_check_lists_exactly_the_modules_that_need_an_extra() -> None:
    extras = {normal(one) for extra in PROJECT["project"]["optional-dependencies"].values() for one in extra}
    extras -= {normal(one) for one in PROJECT["project"]["dependencies"]} | {"tauraft"}
    hidden = [name for name, found in DISTRIBUTIONS.items() if extras & set(map(normal, found))]
    program = f"""
import importlib, sys
sys.modules.update(dict.fromkeys({hidden}))
from tests.project import wheel_check
wheel_check.import_everything()
for name in wheel_check.NEED_AN_EXTRA:
    try:
        importlib.import_module(name)
    except ImportError:
        continue
    sys.exit(name + " needs no extra")
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
