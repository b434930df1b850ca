"""Provides a scratch virtual environment for installing third-party packages next to tauraft, without a network.

tauraft comes from this working tree, and its dependencies come from the environment that runs the tests. Packages are
installed only into the scratch environment.
"""

from __future__ import annotations

import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

ROOT = Path(__file__).parent.parent.parent
SOURCES = (ROOT, ROOT / "plugins", ROOT / "primitives", ROOT / "integrations")


class ScratchEnvironment:
    def __init__(self, directory: Path) -> None:
        venv.create(directory, with_pip=False, symlinks=True)
        self.python = directory / "bin" / "python"
        version = f"python{sys.version_info.major}.{sys.version_info.minor}"
        self.site = directory / "lib" / version / "site-packages"
        # These paths come after the scratch environment's own packages, which therefore take precedence. This working
        # tree is listed first, so that it takes precedence over an editable installation of another tree.
        beside = [*map(str, SOURCES), sysconfig.get_path("purelib"), sysconfig.get_path("platlib")]
        (self.site / "beside.pth").write_text("\n".join(dict.fromkeys(beside)) + "\n", encoding="utf-8")
        self.environment = {
            name: value for name, value in os.environ.items() if not name.startswith(("TAURAFT_", "PYTEST_", "PYTHON"))
        }

    def run(
        self, *arguments: str | Path, cwd: Path | None = None, **variables: str
    ) -> subprocess.CompletedProcess[str]:
        """Run the environment's Python with ``arguments``."""
        return subprocess.run(
            [self.python, *arguments],
            cwd=cwd,
            env=self.environment | variables,
            capture_output=True,
            text=True,
            check=False,
            timeout=280,
        )

    def install(self, package: Path | str) -> None:
        pip = ["-m", "pip", "install", "--quiet", "--no-deps", "--no-build-isolation", "--no-index", "-e"]
        done = self.run("-W", "ignore", *pip, str(package), PIP_DISABLE_PIP_VERSION_CHECK="1")
        assert done.returncode == 0, done.stdout + done.stderr
