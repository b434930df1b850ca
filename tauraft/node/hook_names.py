"""Decides which ``name`` and ``is_prefix`` arguments the ``tauraft_authorize`` hook gets for a request."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from tauraft.fsm.touches import Prefix, Touched

Names: TypeAlias = Callable[[], Iterable[Touched]]
Asked: TypeAlias = tuple[tuple[str | None, bool], ...]

NO_NAME: Final[Asked] = ((None, False),)
ANY_NAME: Final[Asked] = (("", True),)
_READ_ALL_DATA: Final = ("call:sql", "call:browse", "call:begin_backup", "call:read_backup")


def names_for_hook(action: str, names: Names | None) -> Asked:
    """Return one pair of arguments for each call of the hook. A name that is not known counts as every name."""
    if names is None:
        return ANY_NAME if action in _READ_ALL_DATA else NO_NAME
    try:
        return tuple(dict.fromkeys(map(_arguments, names()))) or NO_NAME
    except Exception:  # a plugin's declaration or a client's key is faulty, which must not stop the engine
        return ANY_NAME


def _arguments(touched: Touched) -> tuple[str, bool]:
    if isinstance(touched, str):
        return touched, False
    return touched.text if isinstance(touched, Prefix) else "", True
