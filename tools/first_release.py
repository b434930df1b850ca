"""Builds the archive of the first release's code, which ``tauraft migrate`` runs: ``python -m tools.first_release``.

The sources are copied unchanged from git. The archive has every module that is needed by the public names of
``tauraft``, by the bundled plugins or by the log. tests/released/test_archive.py compares the archive with git.
"""

from __future__ import annotations

import io
import os
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

from tauraft.node.first_release import ARCHIVE

ROOT = Path(__file__).parents[1]
COMMIT = "816798e"
PATHS = ("", "plugins", "primitives")
LIST = """
import os, pkgutil, sys
from importlib import import_module
import tauraft, tauraft_plugins
for name in dir(tauraft):
    getattr(tauraft, name)
for name in ("node.apply", "node.snapshots", "storage.parquet", "storage.segment_log", "storage.duckdb_log"):
    import_module(f"tauraft.{name}")
for module in pkgutil.walk_packages(tauraft_plugins.__path__, "tauraft_plugins."):
    import_module(module.name)
ours = [module.__file__ for name, module in sys.modules.items() if name.partition(".")[0].startswith("tauraft")]
print("\\n".join(sorted(os.path.relpath(file) for file in ours)))
"""


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        command = ["git", "-C", ROOT, "archive", COMMIT, "tauraft", *PATHS[1:]]
        packed = subprocess.run(command, check=True, capture_output=True).stdout
        subprocess.run(["tar", "-x", "-C", directory], input=packed, check=True)
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join(os.path.join(directory, path) for path in PATHS)}
        listed = subprocess.run(
            [sys.executable, "-c", LIST], cwd=directory, env=environment, check=True, capture_output=True, text=True
        ).stdout.split()
        with tarfile.open(ARCHIVE, "w:xz", preset=9, format=tarfile.USTAR_FORMAT) as archive:
            for name in listed:
                content = Path(directory, name).read_bytes()
                info = tarfile.TarInfo(name)
                info.size, info.mode = len(content), 0o600
                archive.addfile(info, io.BytesIO(content))
    print(f"{ARCHIVE}: {len(listed)} modules, {ARCHIVE.stat().st_size:,} bytes")


if __name__ == "__main__":
    main()
