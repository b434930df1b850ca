"""Writes small projects to a folder, and imports them as an author's test run would."""

from __future__ import annotations

import importlib
import re
import sys
import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


def files_in(text: str) -> dict[str, str]:
    """Split a text into files. Each begins with a line ``--- path``, except the first, which is ``app/fsm.py``."""
    parts = re.split(r"^--- (\S+)\n", f"--- app/fsm.py\n{textwrap.dedent(text)}", flags=re.M)
    return {"app/__init__.py": ""} | dict(zip(parts[1::2], parts[2::2], strict=True))


@contextmanager
def importable(folder: Path, files: dict[str, str]) -> Iterator[None]:
    """Write ``files`` below ``folder``, and forget their modules afterwards."""
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_bytes(text.encode())
    tops = {path.partition("/")[0].removesuffix(".py") for path in files}
    writes_bytecode, sys.dont_write_bytecode = sys.dont_write_bytecode, True
    sys.path.insert(0, str(folder))
    importlib.invalidate_caches()
    try:
        yield
    finally:
        sys.path.remove(str(folder))
        sys.dont_write_bytecode = writes_bytecode
        for name in [name for name in sys.modules if name.partition(".")[0] in tops]:
            del sys.modules[name]
