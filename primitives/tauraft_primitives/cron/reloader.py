"""Detects the parent process of an auto-reloader, which restarts its child after an edit but keeps its own old code.

Django's parent takes no runs. The others take them until the first edit, because their jobs may need state that only the
parent has set up, and because their child may not start the cluster at all.

Flask's shell keeps its old code too, for as long as somebody leaves it open, so it takes no runs.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import time  # noqa: TID251 - the modification times of files are on the real clock
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

_IMPORTED_AT_S: Final = time.time()
_UVICORN: Final = "uvicorn.supervisors.basereload"
_WERKZEUG: Final = "werkzeug._reloader"
_HYPERCORN: Final = "hypercorn.run"


@dataclass(frozen=True, slots=True)
class _Watched:
    """What a reloader watches besides modules: ``files``, and the files below ``folders`` that match ``patterns``."""

    files: tuple[str, ...] = ()
    folders: tuple[Path, ...] = ()
    patterns: tuple[str, ...] = ()

    def paths(self) -> Iterator[str | Path]:
        yield from self.files
        for folder in self.folders:
            for pattern in self.patterns:
                with suppress(OSError, ValueError, NotImplementedError):  # ``rglob`` refuses an absolute pattern
                    yield from filter(Path.is_file, folder.rglob(pattern))


def only_reloads() -> bool:
    """Return whether this is the parent process of Django's ``runserver``."""
    if "django" not in sys.modules or sys.argv[1:2] != ["runserver"] or "--noreload" in sys.argv:
        return False
    return os.environ.get("RUN_MAIN") != "true"


def is_loading_flask_shell() -> bool:
    """Return whether ``flask shell`` is importing the application. That has ended once the shell shows a prompt."""
    flask_cli = sys.modules.get("flask.cli")
    if flask_cli is None or hasattr(sys, "ps1"):
        return False
    context = sys.modules["click"].get_current_context(silent=True)
    return context is not None and context.command.name == "shell" and isinstance(context.obj, flask_cli.ScriptInfo)


def find_missed_edit() -> str | None:
    """Return an edited file if this is the parent process of Werkzeug's, uvicorn's or Hypercorn's reloader, or None.

    Call this for each run. A process becomes such a parent only after it has imported the application, and the first
    sign of that is the reloader's handler for SIGTERM.
    """
    handler = signal.getsignal(signal.SIGTERM)
    if getattr(handler, "__module__", None) not in (_UVICORN, _WERKZEUG, _HYPERCORN):
        return None
    if (watched := _watched_by(handler)) is None:
        return None
    # Reading an attribute in the usual way would make a lazy module load itself.
    modules = [object.__getattribute__(one, "__dict__") for one in sys.modules.copy().values() if _is_module(one)]
    for path in (*(names.get("__file__") for names in modules), *watched.paths()):
        with suppress(OSError, TypeError):
            if _IMPORTED_AT_S < os.stat(path).st_mtime <= time.time():
                return str(path)
    return None


def _is_module(value: object) -> bool:
    return issubclass(type(value), type(sys))


@lru_cache(maxsize=1)
def _watched_by(handler: Any) -> _Watched | None:
    """Return what the server that has installed ``handler`` watches, or None unless this is its reloader's parent."""
    if handler.__module__ == _UVICORN:
        config = handler.__self__.config
        return _Watched(folders=tuple(config.reload_dirs), patterns=tuple(config.reload_includes))
    if handler.__module__ == _WERKZEUG:
        if os.environ.get("WERKZEUG_RUN_MAIN") == "true":
            return None
        reloaders = _instances_of(*sys.modules[_WERKZEUG].reloader_loops.values())
        return _Watched(files=tuple(file for reloader in reloaders for file in reloader.extra_files))
    config = sys.modules["hypercorn.config"].Config  # Hypercorn has the same handler without a reloader
    return _Watched() if any(one.use_reloader for one in _instances_of(config, *config.__subclasses__())) else None


def _instances_of(*kinds: type) -> list[Any]:
    """Return the objects of these classes. The servers keep them only in local variables of the main thread."""
    return [one for one in gc.get_referrers(*kinds) if type(one) in kinds]
