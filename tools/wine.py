"""Installs a Windows Python with tauraft's wheel, which the soak tests in ``tests/windows`` run under Wine.

    python -m tools.wine DIRECTORY
    WINE_DIRECTORY=DIRECTORY pytest -m soak tests/windows

This needs micromamba, and Debian's packages wine, wine64 and binutils. Run it again to install changed code.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
PYTHON_VERSION = "3.14"  # conda-forge has no later build for Windows
TEST_PACKAGES = ("freezegun", "hypothesis", "psutil", "pytest", "pytest-timeout")


def environment(directory: Path) -> dict[str, str]:
    """Return the variables with which Wine runs the Python in ``directory``. They do not lead to the source tree."""
    return {
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "LANG": "C.UTF-8",
        "WINEPREFIX": str(directory / "prefix"),
        "WINEPATH": f"Z:{directory}/python/Library/bin".replace("/", "\\"),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml,winedbg.exe=",  # no download of Mono or Gecko, and no debugger after a crash
    }


def install(directory: Path) -> None:
    python = directory / "python"
    if not python.exists():
        source = ("--platform", "win-64", "--channel", "conda-forge")
        _run("micromamba", "create", "--quiet", "--yes", "--prefix", python, *source, f"python={PYTHON_VERSION}")
    with tempfile.TemporaryDirectory() as scratch:
        _install_wheel(python, Path(scratch))
        _fill_gaps_of_wine(python, Path(scratch))
    if not (directory / "prefix").exists():
        subprocess.run(["wine", "winecfg", "-v", "win10"], env=environment(directory), check=True)


def _install_wheel(python: Path, scratch: Path) -> None:
    _run(sys.executable, "-m", "build", "--no-isolation", "--wheel", "--outdir", scratch, ROOT)
    locked = (ROOT / "requirements.lock").read_text(encoding="utf-8")
    (scratch / "constraints").write_text(re.sub(r" \\\n *--hash=\S+", "", locked), encoding="utf-8")
    (wheel,) = scratch.glob("*.whl")
    packages = python / "Lib/site-packages"
    _run(
        sys.executable, "-m", "uv", "pip", "install", "--quiet", "--target", packages,
        "--python-platform", "windows", "--python-version", PYTHON_VERSION, "--only-binary", ":all:",
        "--link-mode", "copy",  # a file of trio is edited below, which must not reach uv's cache
        "--constraint", scratch / "constraints", "-r", ROOT / "pyproject.toml", "--extra", "http", *TEST_PACKAGES,
    )  # fmt: skip
    # This Python is older than the wheel requires, so uv would refuse to install the wheel for it.
    _run(
        sys.executable, "-m", "pip", "install", "--quiet", "--target", packages, "--upgrade", "--no-compile",
        "--no-deps", wheel,
    )  # fmt: skip


def _fill_gaps_of_wine(python: Path, scratch: Path) -> None:
    """Replace three parts of Windows that Wine 8 lacks. tauraft itself stays as it was built."""
    # trio uses this ioctl to detect third-party network drivers.
    loop = python / "Lib/site-packages/trio/_core/_io_windows.py"
    loop.write_bytes(loop.read_bytes().replace(b"=WSAIoctls.SIO_BSP_HANDLE_SELECT", b"=WSAIoctls.SIO_BASE_HANDLE"))
    # cryptography gets random bytes from this library.
    (scratch / "random.def").write_text("EXPORTS ProcessPrng=advapi32.SystemFunction036\n", encoding="utf-8")
    _run("ld", "-m", "i386pep", "--shared", "-e", "0", scratch / "random.def", "-o", python / "bcryptprimitives.dll")
    # The module ``platform`` uses WMI if it can import this.
    (python / "DLLs/_wmi.pyd").unlink(missing_ok=True)


def _run(*command: str | Path) -> None:
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL)


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    install(Path(sys.argv[1]).absolute())
