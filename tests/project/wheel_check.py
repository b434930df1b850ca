"""Checks an installed wheel. ``.ci/run`` runs this script in environments that have nothing but the wheel.

It imports every module, runs the command, and uses each dependency for real in a cluster of two nodes. It thereby also
shows whether the lowest versions that ``pyproject.toml`` allows work.
"""

from __future__ import annotations

import asyncio
import importlib
import os
import pkgutil
import subprocess
import sys
import tempfile
from importlib import metadata
from importlib.resources import files
from pathlib import Path

import tauraft

PACKAGES = ("tauraft", "tauraft_plugins", "tauraft_primitives")
# Only pytest loads this module. Every other module must import with the wheel's own dependencies.
LOADED_BY_PYTEST = frozenset({"tauraft.testing.pytest_plugin"})
NEED_AN_EXTRA = frozenset(
    {
        "tauraft.console.application",
        "tauraft.console.frame",
        "tauraft.console.html",
        "tauraft.http.api.application",
        "tauraft.http.connections",
        "tauraft.http.api.request_metrics",
        "tauraft.http.server",
        "tauraft.http.unsent",
    }
)


def import_everything() -> int:
    names = [
        module.name
        for package in PACKAGES
        for module in pkgutil.walk_packages(importlib.import_module(package).__path__, f"{package}.")
        if not module.name.endswith("__main__")
        and module.name not in LOADED_BY_PYTEST | NEED_AN_EXTRA
        and not module.name.startswith("tauraft.server.mesh.")  # this whole package needs the libp2p extra
    ]
    for name in names:
        importlib.import_module(name)
    for name in dir(tauraft):
        getattr(tauraft, name)
    return len(names)


def check_command() -> str:
    told = subprocess.run(
        [Path(sys.executable).with_name("tauraft"), "--version"], check=True, capture_output=True, text=True
    ).stdout.strip()
    assert told == f"tauraft {metadata.version('tauraft')}", told
    with tempfile.TemporaryDirectory() as directory:
        package = Path(directory) / "acme-counter"
        command = [Path(sys.executable).with_name("tauraft"), "new-plugin", "acme-counter", "--directory", package]
        subprocess.run(command, check=True, capture_output=True)
        assert (package / "src" / "acme_counter" / "py.typed").is_file()
    return told


def use_a_cluster(directory: str) -> None:
    os.environ["TAURAFT_STATE_DIR"] = directory

    def node(name: str) -> tauraft.Cluster:
        return tauraft.Cluster("/raft/wheel", data_dir=f"{directory}/{name}", preset="local")

    async def use_from_asyncio(addresses: list[str]) -> None:
        async with tauraft.AsyncClient("/raft/wheel", addresses) as client, client.lock("report"):
            await client.kv.put("key", b"value")

    with node("a") as first, node("b") as second:
        asyncio.run(use_from_asyncio(list(second.addresses)))
        first.cron("0 3 * * *", name="nightly", timezone="Europe/Berlin")(lambda tick: None)
        assert first.sql("SELECT key FROM kv").rows == (("key",),)
        assert first.sql("SELECT * FROM history").rows  # DuckDB would need pytz to return its times
        first.snapshot()
        for words in (["members"], ["--json", "status"], ["kv", "get", "key"], ["sql", "SELECT * FROM kv"], ["--help"]):
            command = [Path(sys.executable).with_name("tauraft"), "-n", "/raft/wheel", "--data-dir", f"{directory}/a"]
            subprocess.run([*command, *words], check=True, stdout=subprocess.DEVNULL)
    with node("a") as again:
        assert again.get("key") == b"value"


def main() -> None:
    installed = Path(tauraft.__file__).resolve()
    assert Path(sys.prefix).resolve() in installed.parents, f"{installed} is not the installed one"
    for package in (*PACKAGES, "tauraft_integrations"):
        assert files(package).joinpath("py.typed").is_file(), f"{package} lost its py.typed"
    (hooks,) = metadata.entry_points(group="pyinstaller40", module="tauraft_integrations.pyinstaller")
    assert Path(*hooks.load()(), "hook-tauraft.py").is_file(), "the wheel lost its hook for PyInstaller"
    count = import_everything()
    version = check_command()
    with tempfile.TemporaryDirectory() as directory:
        use_a_cluster(directory)
    print(f"{version} on Python {sys.version.split()[0]}: {count} modules import, and a cluster works")


if __name__ == "__main__":
    main()
