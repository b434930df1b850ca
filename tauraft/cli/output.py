"""Formats what commands print: JSON values and tables for stdout, and errors and notices for stderr."""

from __future__ import annotations

import base64
import dataclasses
import json
import logging
import math
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from enum import Enum
from functools import partial
from typing import Any, Final, TextIO

import click

from tauraft.cli.terminal import escaped, escaped_result

AS_JSON: Final = "tauraft.as_json"  # the key in click's ``Context.meta`` that records whether --json was passed


def to_json(value: Any) -> Any:
    """Convert a result, a row or an SQL value to the types that ``json.dumps`` accepts.

    Dataclasses become objects, enums their values, and datetimes ISO 8601 strings. Bytes become text, or base64 if
    they are not UTF-8. Any other type that JSON lacks, such as Decimal or UUID, becomes a string. So do the floats
    that JSON lacks: "NaN", "Infinity" and "-Infinity".
    """
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: to_json(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, Enum):
        return to_json(value.value)
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, bytes):
        try:
            return value.decode()
        except UnicodeDecodeError:
            return base64.b64encode(value).decode()
    if isinstance(value, (list, tuple)):
        return [to_json(item) for item in value]
    if isinstance(value, (set, frozenset)):
        return sorted(map(to_json, value), key=json.dumps)
    if isinstance(value, Mapping):
        return {str(to_json(key)): to_json(item) for key, item in value.items()}
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    from decimal import Decimal

    return f"{value:f}" if isinstance(value, Decimal) else str(value)


def bytes_to_json(value: bytes, name: str = "value") -> dict[str, str | None]:
    """Return two JSON fields for ``value``: ``name`` has its text (None unless it is UTF-8), ``name_base64`` its bytes."""
    try:
        text: str | None = value.decode()
    except UnicodeDecodeError:
        text = None
    return {name: text, f"{name}_base64": base64.b64encode(value).decode()}


def format_table(columns: Sequence[str], rows: Iterable[Iterable[object]]) -> str:
    """Format rows as a text table. No cell is cut off.

    On a terminal, long cells wrap, and control codes other than colours are escaped.
    """
    from rich.console import Console
    from rich.table import Column, Table

    # Escape the cells first, so that the columns are as wide as what is shown. Only ``Target.show`` can tell whether a
    # colour is stored or the command's own.
    shown = partial(escaped, stream=sys.stdout, keeps_styles=True)
    names = [shown(name) if isinstance(name, str) else name for name in columns]
    table = Table(*(Column(name, overflow="fold") for name in names))
    for row in rows:
        table.add_row(*(shown(str(to_json(cell))) for cell in row))
    if sys.stdout.isatty():
        console = Console(markup=False, emoji=False, color_system=None)  # styles could be mistaken for stored codes
    else:
        console = Console(markup=False, emoji=False, width=sys.maxsize)
    with console.capture() as captured:
        console.print(table, crop=False)
    return captured.get().removesuffix("\n")


def print_error(code: str, message: str, outcome: str = "not-applied", as_json: bool | None = None) -> None:
    """Print an error on stderr without ending the command. To end the command as well, raise a ``TauraftError``.

    ``code`` and ``outcome`` have the same meaning as in ``TauraftError``. ``as_json`` defaults to whether the running
    command was given ``--json``.
    """
    from tauraft.keys import hide_secrets

    if as_json is None:
        as_json = click.get_current_context().meta.get(AS_JSON, False)
    message = hide_secrets(message)
    error = {"code": code, "message": message, "outcome": outcome}
    print_notice(json.dumps({"error": error}) if as_json else f"tauraft: {escaped(message, sys.stderr)}")


def print_notice(text: str) -> None:
    """Print a line on stderr, where it does not mix with the command's output."""
    try:
        click.echo(escaped_result({}, text, sys.stderr), err=True)
    except OSError:  # The disk is full or the reader is gone. The exit code still reports the result.
        discard_output(sys.stderr)


def make_stdout_private() -> None:
    """Call this before you print a secret. If stdout is redirected to a file, only its owner can then read that file."""
    from tauraft.storage.file_system import make_private

    with suppress(OSError):  # stdout may have no descriptor
        make_private(sys.stdout.fileno())


def discard_output(stream: TextIO) -> None:
    """Discard the buffered output that ``stream`` could not write.

    Otherwise the interpreter would fail to flush it at exit, and would change the exit code.
    """
    nowhere = os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, stream.fileno())
    os.close(nowhere)


class _LogPrinter(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        if not logging.getLogger().handlers:  # Otherwise the command has set up logging itself.
            print_notice(f"tauraft: {escaped(record.getMessage(), sys.stderr)}")


_printer: Final = _LogPrinter(logging.WARNING)


@contextmanager
def warnings_shown() -> Iterator[None]:
    """Print the library's warnings on stderr, so that users see why a command is waiting."""
    logger = logging.getLogger("tauraft")
    logger.addHandler(_printer)
    try:
        yield
    finally:
        logger.removeHandler(_printer)


@contextmanager
def progress_shown() -> Iterator[None]:
    """Print the progress of long work, such as loading a snapshot, on stderr."""
    logger, printer = logging.getLogger("tauraft.progress"), _LogPrinter()
    level = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(printer)
    try:
        yield
    finally:
        logger.removeHandler(printer)
        logger.setLevel(level)


@contextmanager
def warnings_hidden(*, except_of: str = "") -> Iterator[None]:
    """Stop printing the library's warnings during the block, except those of the logger named ``except_of``."""

    def is_shown(record: logging.LogRecord) -> bool:
        return record.name == except_of

    _printer.addFilter(is_shown)
    try:
        yield
    finally:
        _printer.removeFilter(is_shown)
