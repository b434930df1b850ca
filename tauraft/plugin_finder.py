"""Finds the plugins of this process, and checks their hooks.

Plugins are found by entry point (group ``tauraft``; ``TAURAFT_PLUGIN_AUTOLOAD=0`` turns that off) or given as modules, objects with hooks,
or FSM classes. If one cannot be loaded, ``PluginMissing`` or ``InvalidOption`` names it in one sentence.

Not here: whether their state machines fit together (``machine.registry``), and when a hook is called (``hookspecs``).
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterable, Sequence
from importlib import metadata
from typing import Any, TypeGuard

import pluggy

from tauraft import hookspecs
from tauraft.errors import InvalidOption, PluginMissing
from tauraft.fsm import FSM
from tauraft.records import dataclass

ENTRY_POINT_GROUP = "tauraft"
# What tauraft's own entry points say, for programs without the metadata of packages: frozen ones, and copied folders.
OWN_PLUGINS = {
    "barriers": "tauraft_plugins.barriers",
    "console": "tauraft_plugins.console",
    "counters": "tauraft_plugins.counters",
    "cron": "tauraft_plugins.cron",
    "elections": "tauraft_plugins.elections",
    "fencing": "tauraft_plugins.fencing",
    "groups": "tauraft_plugins.groups",
    "kv": "tauraft_plugins.kv",
    "locks": "tauraft_plugins.locks",
    "once": "tauraft_plugins.once",
    "queues": "tauraft_plugins.queues",
    "rates": "tauraft_plugins.rates",
    "windows": "tauraft_integrations.windows",
    "znodes": "tauraft_integrations.znodes",
}


@dataclass(frozen=True, slots=True)
class Plugins:
    hooks: Any  # pluggy's callers of the functions in ``hookspecs``
    fsms: list[type[FSM]]
    packages: dict[str, str]  # by top-level module: the distribution to install


def find_plugins(given: Sequence[object] = (), *, autoload: bool | None = None, with_own: bool = True) -> Plugins:
    """All plugins of this process. Raises ``PluginMissing``, ``InvalidOption``.

    ``with_own`` False: without those that tauraft brings, for hooks that none of these has. That saves half a second.
    """
    manager = pluggy.PluginManager("tauraft")
    manager.add_hookspecs(hookspecs)
    found = Plugins(manager.hook, [], {})
    if autoload is None:
        autoload = os.environ.get("TAURAFT_PLUGIN_AUTOLOAD", "1") != "0"
    if autoload:
        for point in sorted(_entry_points(), key=lambda p: (p.name, p.value)):
            if point.value in OWN_PLUGINS.values():
                package = "tauraft"  # to ask for the name would parse all of its metadata, for each of them
            else:
                package = point.value if point.dist is None else point.dist.name
            if package == "tauraft" and not with_own:
                continue
            try:
                plugin = point.load()
            except Exception as error:
                raise PluginMissing(
                    f"the plugin {point.name!r} of {package} cannot be imported ({type(error).__name__}: {error}); "
                    f"repair or uninstall {package}, or set TAURAFT_PLUGIN_AUTOLOAD=0",
                    package=package,
                ) from error
            if _is_fsm(plugin):
                found.fsms.append(plugin)
            else:
                _register(manager, plugin, point.name)
            found.packages[point.value.partition(".")[0].partition(":")[0]] = package
    for plugin in given:
        if _is_fsm(plugin):
            found.fsms.append(plugin)
        else:
            _register(manager, plugin, getattr(plugin, "__name__", type(plugin).__name__))
    for fsms in manager.hook.tauraft_fsms():
        if not isinstance(fsms, Iterable):
            raise InvalidOption(f"tauraft_fsms() returned {fsms!r}, which is no list of FSM classes", option="plugins")
        for fsm in fsms:
            if not _is_fsm(fsm):
                raise InvalidOption(f"tauraft_fsms() returned {fsm!r}, which is no FSM class", option="plugins")
            found.fsms.append(fsm)
    return found


def _is_fsm(found: object) -> TypeGuard[type[FSM]]:
    return isinstance(found, type) and issubclass(found, FSM)


def _entry_points() -> list[metadata.EntryPoint]:
    found = list(metadata.entry_points(group=ENTRY_POINT_GROUP))
    if any(point.value in OWN_PLUGINS.values() for point in found):
        return found
    return found + [metadata.EntryPoint(name, value, ENTRY_POINT_GROUP) for name, value in OWN_PLUGINS.items()]


def _register(manager: pluggy.PluginManager, plugin: object, name: str) -> None:
    if manager.is_registered(plugin):
        return
    known = {hook for hook in vars(hookspecs) if hook.startswith("tauraft_")}
    offered = [hook for hook in dir(plugin) if hook.startswith("tauraft_") and callable(getattr(plugin, hook))]
    for hook in offered:
        if hook not in known:
            raise InvalidOption(
                f"the plugin {name} implements {hook}, which is no hook; there are {', '.join(sorted(known))}",
                option="plugins",
            )
    if not offered:
        fsms = [found for found, value in inspect.getmembers_static(plugin, _is_fsm) if value is not FSM]
        cure = f": give its class {fsms[0]} (`--plugin {name}:{fsms[0]}`)" if fsms else ""
        raise InvalidOption(
            f"{name} is no plugin: it has no hook such as tauraft_fsms, and is no FSM class{cure}", option="plugins"
        )
    if isinstance(plugin, type) and any(inspect.isfunction(vars(plugin).get(hook)) for hook in offered):
        raise InvalidOption(f"{name} is a class with hooks; give an object of it: plugins=[{name}()]", option="plugins")
    try:
        # Two objects of one class may be given: pluggy's own names tell them apart.
        manager.register(plugin, f"{name} {id(plugin):x}")
        manager.check_pending()
    except (pluggy.PluginValidationError, ValueError) as error:
        why = " ".join(str(error).split())
        raise InvalidOption(f"the plugin {name} does not fit: {why}", option="plugins") from error
