"""Gives handles the decorator of ``engine/refusals.py``. A running 0.7.0 lacks it, and may still import a handle."""

from collections.abc import Callable
from typing import Any, TypeVar

from tauraft.handle import AsyncHere

F = TypeVar("F", bound=Callable[..., Any])


def paced(call: F) -> F:
    return AsyncHere._paced(call) if hasattr(AsyncHere, "_paced") else call
