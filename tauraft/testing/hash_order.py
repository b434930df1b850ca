"""Replays the sequences of ``check_fsm`` in other processes, for its rule ``hash-order``.

The iteration order of a set of strings depends on the process's hash seed. So this module runs itself in child
processes that differ in ``PYTHONHASHSEED`` and in their local time zone, and compares their answers and rows.
"""

from __future__ import annotations

import importlib
import importlib.util
import os
import subprocess
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from typing import Any, Final

import msgpack

from tauraft.fsm import FSM
from tauraft.server.state_machine import Registry
from tauraft.testing.fsm_player import Input, fingerprint

TIME_ZONES: Final = {"1": "UTC0", "2": "EST5", "3": "IST-5:30"}  # hash seed -> time zone; one process runs for each


def first_difference(fsms: Sequence[type[FSM]], sequences: Sequence[Sequence[Input]]) -> int | None:
    """Run each sequence of inputs through ``fsms`` in child processes with different hash seeds and time zones.

    Return the index of the first sequence whose results differ between the processes, or None if none does.
    """
    places = [(fsm.__module__, getattr(sys.modules[fsm.__module__], "__file__", ""), fsm.__qualname__) for fsm in fsms]
    request = msgpack.packb([places, sequences])
    results = zip(*[_run_child(request, seed) for seed in TIME_ZONES], strict=True)
    return next((index for index, fingerprints in enumerate(results) if len(set(fingerprints)) > 1), None)


def has_no_file(module_name: str) -> bool:
    """Return whether a module exists only in this process, as the cells of a notebook or an interactive prompt do."""
    module = sys.modules.get(module_name)
    return getattr(module, "__spec__", None) is None and not os.path.isfile(getattr(module, "__file__", None) or "")


def must_be_at_top_level(fsm: type[FSM]) -> None:
    """Raise ``TypeError`` if ``fsm`` is defined inside a function, where no other process could find it."""
    if "<locals>" in fsm.__qualname__:
        raise TypeError(
            f"{fsm.__qualname__} is defined inside a function, but check_fsm imports it in other processes; "
            "define it in a module"
        )


def _run_child(request: bytes, seed: str) -> list[str]:
    path = os.pathsep.join(entry for entry in sys.path if entry)
    child = subprocess.run(
        [sys.executable, "-m", __name__],
        input=request,
        capture_output=True,
        env={**os.environ, "PYTHONHASHSEED": seed, "TZ": TIME_ZONES[seed], "PYTHONPATH": path},
    )
    if child.returncode:
        raise RuntimeError(
            f"check_fsm could not replay the commands in another process:\n{child.stderr.decode(errors='replace')}"
        )
    fingerprints: list[str] = msgpack.unpackb(child.stdout)
    return fingerprints


def _load(name: str, path: str, qualname: str) -> type[FSM]:
    # The state machine may be defined in a script. In the child process ``__main__`` is this file, so import the script
    # under another name.
    name = "checked_script" if name == "__main__" else name
    try:
        found: Any = sys.modules.get(name) or importlib.import_module(name)
    except ImportError:
        spec = importlib.util.spec_from_file_location(name, path)
        assert spec is not None
        assert spec.loader is not None
        found = sys.modules[name] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(found)
    for part in qualname.split("."):
        found = getattr(found, part)
    fsm: type[FSM] = found
    return fsm


def main() -> None:
    places, sequences = msgpack.unpackb(sys.stdin.buffer.read())
    with redirect_stdout(sys.stderr):  # a module may print while it is imported
        registry = Registry([_load(*place) for place in places])
        fingerprints = [fingerprint(registry, inputs) for inputs in sequences]
    sys.stdout.buffer.write(msgpack.packb(fingerprints))


if __name__ == "__main__":
    main()
