"""Looks into a ``tauraft.toml`` without using it, to find out whether this process was meant to read it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

from tauraft.config.sources import _nearest_file, _of_file
from tauraft.errors import InvalidOption
from tauraft.util.user_input import clean

FILE: Final = "tauraft.toml"


def unread_file() -> tuple[str, Mapping[str, Any]]:
    """Return the path and the settings of a ``tauraft.toml`` that is near the program, but that it does not read."""
    with suppress(OSError):  # the working directory may have been deleted
        path = _nearest_file()
        if path is not None and path != os.path.abspath(FILE):
            return path, settings_in(path)
    return "", {}


def settings_in(path: str) -> Mapping[str, Any]:
    """Return the unchecked settings in a file that this process does not use, or none if it is missing or broken."""
    with suppress(InvalidOption):
        return _of_file(path)
    return {}


def file_that_sets_data_dir(data_dir: str) -> str:
    """Return the path of the working directory's ``tauraft.toml`` if it names ``data_dir``, and otherwise ""."""
    value = settings_in(FILE).get("data_dir")
    is_named = isinstance(value, str) and value and os.path.abspath(os.path.expanduser(clean(value))) == data_dir
    return os.path.abspath(FILE) if is_named else ""
