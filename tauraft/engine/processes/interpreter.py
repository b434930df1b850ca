"""Finds the Python interpreter with which this process can start a child, and where that child finds tauraft."""

from __future__ import annotations

import os
import sys

import tauraft


def find_interpreter() -> str | None:
    """Return the path of a Python interpreter, or None in a frozen program.

    ``sys.executable`` is not always one. In a server that embeds Python, such as uWSGI, it is the server. In a frozen
    program it is the program itself, which would start again, start another child, and so on without end.
    """
    from multiprocessing.spawn import get_executable

    named = os.fsdecode(get_executable() or "")
    if named != sys.executable:  # it was set with multiprocessing.set_executable()
        return named
    if getattr(sys, "frozen", False):
        return None
    if os.path.basename(named).lower().startswith(("python", "pypy")):
        return named
    version = f"python{sys.version_info.major}.{sys.version_info.minor}"
    places = [os.path.join(prefix, "bin", version) for prefix in (sys.prefix, sys.base_prefix)]
    return next((place for place in places if os.access(place, os.X_OK)), named)


def import_root() -> str:
    """Return the folder or archive from which this process has imported tauraft."""
    return os.path.dirname(os.path.dirname(tauraft.__file__))
