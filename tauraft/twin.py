"""Generates the blocking version (the "twin") of an async module. Plugin authors run it as ``tauraft twin SRC``.

The async code is the source, because it shows where a caller may be suspended. The conversion works on tokens, so
comments, layout and types are preserved. It removes ``async`` and ``await``, and renames ``AsyncX`` to ``X``,
``__aenter__`` to ``__enter__`` and ``StopAsyncIteration`` to ``StopIteration``. An import of a module that has a twin
is replaced by an import of that twin. This suffices for any handle that awaits only what ``tauraft.handle`` provides.
Uses of ``asyncio``, ``anyio`` or ``trio`` have no blocking equivalent and are rejected.

``python -m tauraft.twin --check`` verifies that tauraft's own twins are up to date, and ``--write`` regenerates them.
"""

from __future__ import annotations

import argparse
import io
import pkgutil
import re
import sys
import tokenize
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import tauraft

RENAMED: Final = {
    "__aenter__": "__enter__",
    "__aexit__": "__exit__",
    "__aiter__": "__iter__",
    "__anext__": "__next__",
    "StopAsyncIteration": "StopIteration",
    "asynccontextmanager": "contextmanager",
    "aclosing": "closing",
    "AbstractAsyncContextManager": "AbstractContextManager",
}
_ROOT: Final = Path(__file__).parent.parent
_SOURCES: Final = _ROOT / "primitives" if (_ROOT / "primitives" / "tauraft_primitives").is_dir() else _ROOT
_PRIMITIVES: Final = sorted(path.parent.name for path in _SOURCES.glob("tauraft_primitives/*/handle.py"))
# Pairs of tauraft's async modules and their twins. Plugins pass their own pairs to ``blocking``.
TWINS: Final = (
    ("tauraft.facade.background", "tauraft.facade._blocking.background"),
    ("tauraft.facade.caller", "tauraft.facade._blocking.caller"),
    ("tauraft.facade.primitives", "tauraft.facade._blocking.primitives"),
    ("tauraft.facade.cluster", "tauraft.facade._blocking.cluster"),
    ("tauraft.holds", "tauraft.holds.blocking"),
    ("tauraft.testing.memory_cluster", "tauraft.testing._blocking"),
    *((f"tauraft_primitives.{package}.handle", f"tauraft_primitives.{package}._blocking") for package in _PRIMITIVES),
    *(
        (f"tauraft_primitives.cron.{module}", f"tauraft_primitives.cron._blocking_{module}")
        for module in ("attempt", "callbacks", "protocol", "repeats", "runner", "runs", "updating")
    ),
)
# Since Python 3.12, an f-string is several tokens, and its text has a token type of its own.
_TEXT_TOKENS: Final = (tokenize.STRING, tokenize.COMMENT, getattr(tokenize, "FSTRING_MIDDLE", None))
_ASYNC_NAME: Final = re.compile(r"\bAsync(?=[A-Z])")
_WORDS: Final = re.compile(r"\b(async|await) +(?=\S)")


class NoTwin(Exception):
    """Raised when async source code uses something that has no blocking equivalent. The message gives the line."""


def blocking(
    source: str, origin: str, *, command: str = "python -m tauraft.twin", twins: Sequence[tuple[str, str]] = ()
) -> str:
    """Convert async source code to its blocking equivalent (its twin), and return the new source.

    The first line of the result says that ``command`` generated it from ``origin``. ``twins`` lists additional (async
    module, blocking module) pairs whose imports are to be replaced. Raises ``NoTwin`` if the code cannot be converted,
    and ``SyntaxError`` if ``source`` is not valid Python.
    """
    edits: list[tuple[tuple[int, int], tuple[int, int], str]] = []
    try:
        tokens = [t for t in tokenize.generate_tokens(io.StringIO(source).readline) if t.type != tokenize.NL]
    except tokenize.TokenError as error:
        raise SyntaxError(f"{origin} is not valid Python: {error.args[0]}") from error
    for place, token in enumerate(tokens):
        if token.type == tokenize.NAME:
            following = tokens[place + 1]
            if token.string in ("async", "await"):
                # Remove the space after it, too.
                stop = following.start if following.start[0] == token.end[0] else token.end
                edits.append((token.start, stop, ""))
            elif token.string in ("asyncio", "anyio", "trio"):
                raise NoTwin(
                    f"{origin}:{token.start[0]}: cannot generate a sync version of this async module, because it "
                    f"uses {token.string}; use the async helpers in tauraft.handle instead"
                )
            elif RENAMED.get(token.string):
                edits.append((token.start, token.end, RENAMED[token.string]))
            elif _ASYNC_NAME.match(token.string):
                edits.append((token.start, token.end, token.string.removeprefix("Async")))
        elif token.type in _TEXT_TOKENS:
            text = _WORDS.sub("", _ASYNC_NAME.sub("", token.string))
            if text != token.string:
                edits.append((token.start, token.end, text))
    text = _edited(source, edits)
    for module, twin in (*TWINS, *twins):
        text = re.sub(rf"\bfrom {re.escape(module)} import\b", f"from {twin} import", text)
    return f"# Generated from {origin} by `{command}`; change that file, not this one.\n{text}"


def _edited(source: str, edits: Sequence[tuple[tuple[int, int], tuple[int, int], str]]) -> str:
    lines = source.splitlines(keepends=True)
    starts = [0]
    for line in lines:
        starts.append(starts[-1] + len(line))
    for (row, column), (end_row, end_column), text in sorted(edits, reverse=True):
        start, stop = starts[row - 1] + column, starts[end_row - 1] + end_column
        source = source[:start] + text + source[stop:]
    return source


def exported() -> str:
    """Return the text of the stub file that shows type checkers the lazily imported names of ``tauraft``.

    The stub also lists the submodules, because each becomes an attribute as soon as any code has imported it.
    """
    modules = sorted(one.name for one in pkgutil.iter_modules(tauraft.__path__) if not one.name.startswith("_"))
    names = [
        f"from {package} import {name} as {name}\n" for package, names in tauraft._EXPORTS.items() for name in names
    ]
    names += [f"from . import {module} as {module}\n" for module in modules]
    return "".join(
        ["# Generated from tauraft/__init__.py by `python -m tauraft.twin`; change that file, not this one.\n", *names]
    )


def _path_of(module: str) -> Path:
    """Return the file path of a tauraft module, either in the source tree or in the installed package."""
    path = Path(_SOURCES if module.startswith("tauraft_primitives.") else _ROOT, *module.split("."))
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


def drift(*, write: bool) -> list[str]:
    """Return a message for each generated file that is out of date. If ``write`` is true, also regenerate the files."""
    wanted = {_path_of("tauraft._exported").with_suffix(".pyi"): exported()}
    for module, twin in TWINS:
        wanted[_path_of(twin)] = blocking(_path_of(module).read_text(encoding="utf-8"), module)
    stale = [path for path, text in wanted.items() if not path.exists() or path.read_text(encoding="utf-8") != text]
    if write:
        for path in stale:
            path.write_text(wanted[path], encoding="utf-8")
    return [f"{path} is out of date with its source" for path in stale]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="tauraft.twin", description="The twins of tauraft's own modules.")
    chosen = parser.add_mutually_exclusive_group(required=True)
    chosen.add_argument(
        "--check", action="store_true", help="fail when a committed twin is out of date with its source"
    )
    chosen.add_argument("--write", action="store_true", help="regenerate the committed twins")
    writes = parser.parse_args(arguments).write
    stale = drift(write=writes)
    for line in stale:
        print(line, file=sys.stderr)
    return 1 if stale and not writes else 0


if __name__ == "__main__":
    sys.exit(main())
