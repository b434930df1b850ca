"""Stores the calls of ``register_type``, and decides which registration of a class a plugin uses.

Independent plugins may each register the same class, with different stored forms. A plugin's digest and bytes must not
depend on which other plugins a process has imported, so each plugin gets the registration that is closest to it. A
registration in one of the plugin's own modules comes first, then one with a similar name, and then one from the same
package. The order of imports never decides.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from tauraft.fsm.schema import HAS_CUSTOM, Custom, Schema, walk

_REGISTERED: Final[dict[Any, list[tuple[str, Custom]]]] = {}  # by class: each registration with its module
_MODULES: Final[dict[str, set[str]]] = {}  # by plugin: the modules that define its classes
# By (class, plugin). A choice is permanent, because a later import must not change how a running plugin encodes.
_CHOSEN: Final[dict[tuple[type, str], Custom]] = {}


def note_module(plugin: str, module: str) -> None:
    """Record that ``module`` defines a message or a state machine of ``plugin``."""
    _MODULES.setdefault(plugin, set()).add(module)


def add_registration(new: Custom, module: str, *, is_interactive: bool) -> bool:
    """Record a registration. Raises ``TypeError`` if the same owner has made a different one in the same module.

    In a notebook or at the prompt, a registration instead replaces the one with the same name, because its cell was
    edited and has run again. Return True in that case.
    """
    for place, (known_module, known) in enumerate(_REGISTERED.get(new.cls, ())):
        if known_module == module and _shared_parts(known.name, new.name):
            if _definition(known) == _definition(new):
                return False  # the same code has run again
            if is_interactive and known.name == new.name:
                _REGISTERED[new.cls][place] = module, new
                _CHOSEN.update({user: new for user, chosen in _CHOSEN.items() if chosen is known})
                return True
            raise TypeError(
                f"{new.cls.__name__} is already registered as {known.name!r} in this module; register a type only "
                "once in each plugin, and restart the process to change a registration"
            )
    _REGISTERED.setdefault(new.cls, []).append((module, new))
    return False


def registration_for(cls: Any, plugin: str) -> Custom | None:
    """Return the registration of ``cls`` that ``plugin`` uses, or None if the class is not registered.

    Without a plugin, return the first registration. Raises ``TypeError`` if several are equally close to the plugin.
    """
    candidates = _REGISTERED.get(cls)
    if not candidates or not plugin:
        return candidates[0][1] if candidates else None
    if (cls, plugin) not in _CHOSEN:
        own_modules = _MODULES.get(plugin, {""})
        closeness = {
            custom: (
                module in own_modules,
                _shared_parts(custom.name, plugin),
                max(_shared_parts(module, own) for own in own_modules),
            )
            for module, custom in candidates
        }
        closest = [custom for custom in closeness if closeness[custom] == max(closeness.values())]
        if any(_definition(custom) != _definition(closest[0]) for custom in closest):
            raise TypeError(
                f"{cls.__name__} is registered as {' and as '.join(sorted(repr(one.name) for one in closest))}, and "
                f"{plugin} could mean any of them; call register_type() in the module that defines its messages"
            )
        _CHOSEN[cls, plugin] = closest[0]
    return _CHOSEN[cls, plugin]


def registrations_in(*schemas: Schema) -> dict[type, Custom]:
    """Return the registrations that these schemas use, by class."""
    nodes = [node for schema in schemas if schema.traits & HAS_CUSTOM for _, node in walk(schema, "")]
    return {node.cls: node for node in reversed(nodes) if isinstance(node, Custom)}


def registered(cls: type, among: Mapping[type, Custom] | None = None) -> Custom | None:
    """Return the registration of ``cls`` or of its nearest registered base class, or None.

    Pass ``among`` if the value's schema is known. Otherwise a class with several registrations gives None, because
    another plugin's ``encode`` may not accept the value.
    """
    for base in cls.__mro__ if _REGISTERED else ():
        if among and base in among:
            return among[base]
        if candidates := _REGISTERED.get(base):
            return candidates[0][1] if len(candidates) == 1 else None
    return None


def _shared_parts(one: str, other: str) -> int:
    """Return how many leading parts two dotted names have in common."""
    pairs = list(zip(one.split("."), other.split("."), strict=False))
    return next((count for count, (left, right) in enumerate(pairs) if left != right), len(pairs))


def _definition(custom: Custom) -> tuple[object, ...]:
    """Return a value that is equal for two registrations that were made by the same code."""
    functions = [
        one if getattr(one, "__closure__", None) else getattr(one, "__code__", one)
        for one in (custom.encode, custom.decode)
    ]
    return custom.name, custom.stored, *functions
