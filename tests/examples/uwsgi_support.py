"""Tells whether uWSGI can be tested on this machine."""

from __future__ import annotations

import platform
import shutil
import subprocess


def why_not() -> str:
    """Return why uWSGI cannot be tested here, or "" if it can.

    uWSGI embeds its own Python, whose version must match the one that the installed C extensions were built for.
    """
    if shutil.which("uwsgi") is None:
        return "uWSGI is not installed"
    told = subprocess.run(["uwsgi", "--plugin", "python3", "--python-version"], capture_output=True, text=True).stdout
    same = platform.python_version().rpartition(".")[0]
    return "" if told.strip().startswith(same) else f"uWSGI has Python {told.strip()}, and this is {same}"
