"""Warns when a plugin's class defines a name that tauraft uses for an attribute, a hook or a plugin of its own.

Released versions have accepted these classes, and such a class works until the name is used. It is therefore neither
refused nor repaired: a repair would change the plugin's digest or its results. The checks run when the class is
defined, because tauraft overwrites most of the names afterwards.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cached_property
from types import FunctionType
from typing import Any, Final

from tauraft.fsm.declarations.hints import BUNDLED_MODULES
from tauraft.util.logs import get_logger
from tauraft.util.names import is_bundled

_METHODS: Final = (FunctionType, staticmethod, classmethod, property, cached_property)
_MESSAGE_ATTRIBUTES: Final = ("fsm", "tag", "_touches", "_only_reads", "_cluster_level")
_log = get_logger("tauraft.plugins")


def warn_of_message_names(kind: Any, **flags: bool) -> None:
    """Check a message class before its keywords are stored. ``flags`` are those that become public attributes."""
    # The attributes of a base class that is a complete message are tauraft's own.
    owners = [one for one in kind.__mro__ if not isinstance(vars(one).get("fsm"), str)]
    for owner, name, value in _definitions(owners, {*_MESSAGE_ATTRIBUTES, *flags, "encoded_parts"}):
        if name == "encoded_parts" and not callable(kind.encoded_parts):
            continue  # this attribute is never overwritten, so a property works
        if isinstance(value, _METHODS):
            _warn_of_method(owner, name)
        elif value is True and not flags.get(name, True):
            _log.warning(
                "%s.%s = True has no effect; pass %s=True beside fsm= in the class statement of %s",
                owner.__name__, name, name, kind.__name__,
            )  # fmt: skip


def warn_of_fsm_names(fsm: Any, version: int, attributes: Collection[str], methods: Collection[str]) -> None:
    """Check a state machine and its mixins against the names that ``FSM`` has, before its attributes are set."""
    for owner, name, value in _definitions(fsm.__mro__, {*attributes, *methods}):
        # A class method such as ``messages`` is either that of ``FSM``, or an override of it.
        is_in_use = isinstance(value, classmethod) and name not in attributes
        if isinstance(value, _METHODS) and not is_in_use:
            _warn_of_method(owner, name)
    if version > 1 and is_handler(fsm, "upgrade"):
        _log.warning(
            "%s.upgrade handles a message, but tauraft also calls upgrade() when it activates version %d; give the "
            "handler another name",
            fsm.__name__, version,
        )  # fmt: skip


def warn_of_bundled_name(fsm: type, name: str) -> None:
    """Check the name that a class statement gives to a state machine."""
    if is_bundled(name) and not fsm.__module__.startswith(BUNDLED_MODULES):
        _log.warning(
            "%s is named %r, so it counts as one of tauraft's own plugins, and misses the checks that protect yours "
            "from edits and failed upgrades. Unless a cluster already runs it, begin its name with an owner of your "
            "own, as in 'acme.%s'",
            fsm.__name__, name, name.partition(".")[2],
        )  # fmt: skip


def is_handler(fsm: type, name: str) -> bool:
    """Return whether the method ``name`` handles a message. An override of a handler does so without a decorator."""
    return any(hasattr(vars(owner).get(name), "__tauraft__") for owner in fsm.__mro__)


def _definitions(owners: Collection[type], names: Collection[str]) -> Iterator[tuple[type, str, object]]:
    for owner in owners:
        for name in sorted(vars(owner).keys() & names):
            yield owner, name, vars(owner)[name]


def _warn_of_method(owner: type, name: str) -> None:
    _log.warning(
        "%s.%s: tauraft uses the attribute %r itself, so calling or inheriting this method can fail; give it another "
        "name",
        owner.__name__, name, name,
    )  # fmt: skip
