"""Runs a program on Linux, but shows tauraft's modules only what the standard library offers on Windows.

    python imitation.py PROGRAM ARGUMENT...

Other packages, such as trio, still see Linux. This finds POSIX-only imports and calls in seconds. It does not imitate
behaviour, such as backslashes in paths, which is left to the tests under Wine.
"""

from __future__ import annotations

import builtins
import ctypes
import importlib
import os
import runpy
import stat
import sys
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

PORTABLE_NAMES = tomllib.loads(Path(__file__).with_name("portable_names.toml").read_text(encoding="utf-8"))
MISSING_MODULES = {"fcntl", "grp", "posix", "pty", "pwd", "readline", "resource", "syslog", "termios", "tty"}


class _Sys:
    platform = "win32"

    def __getattr__(self, name: str) -> Any:
        return getattr(sys, name)


def _not_for_sockets(call: Callable[..., Any]) -> Callable[..., Any]:
    def checked(descriptor: int, *arguments: Any) -> Any:
        assert not stat.S_ISSOCK(os.fstat(descriptor).st_mode), f"os.{call.__name__} fails for a socket on Windows"
        return call(descriptor, *arguments)

    return checked


def _no_handle(descriptor: int) -> int:
    raise OSError("the imitation's files have no access control lists, like those of a FAT volume")


def imitate() -> None:
    views: dict[str, Any] = {
        module: SimpleNamespace(
            **{name: value for name, value in vars(importlib.import_module(module)).items() if name in names.split()}
        )
        for module, names in PORTABLE_NAMES.items()
    }
    for name in ("read", "write", "close"):
        setattr(views["os"], name, _not_for_sockets(getattr(os, name)))
    views["sys"] = _Sys()
    views["msvcrt"] = SimpleNamespace(get_osfhandle=_no_handle)
    views["ctypes"] = SimpleNamespace(**{name: value for name, value in vars(ctypes).items() if name != "CDLL"})
    real_import = builtins.__import__

    def restricted_import(name: str, globals: Any = None, *arguments: Any, **options: Any) -> Any:
        if globals and globals.get("__name__", "").startswith("tauraft"):
            if name in MISSING_MODULES:
                raise ModuleNotFoundError(f"Windows has no module named {name!r}; see tauraft/util/system.py")
            if name in views:
                return views[name]
        return real_import(name, globals, *arguments, **options)

    builtins.__import__ = restricted_import


if __name__ == "__main__":
    imitate()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
