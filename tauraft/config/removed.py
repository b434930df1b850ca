"""Refuses the options that the previous release accepted and this one lacks, with the step that users must take."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, Final, cast

from tauraft.errors import InvalidOption

_STEPS: Final = {"lease_reads": "delete it, because reads are linearizable by default and never use a leader lease"}


def refuse_if_removed(option: str, where: str) -> None:
    """Raise ``InvalidOption`` if ``option`` was removed. ``where`` says how the user has set it."""
    if option in _STEPS:
        raise InvalidOption(f"{where}: this option no longer exists; {_STEPS[option]}", option=option)


def refuses_removed_options[F: Callable[..., Any]](constructor: F) -> F:
    """Make a constructor explain a removed keyword argument, which its signature does not show."""

    @wraps(constructor)
    def checked(*arguments: Any, **options: Any) -> Any:
        for option in options:
            refuse_if_removed(option, option)
        return constructor(*arguments, **options)

    return cast(F, checked)
