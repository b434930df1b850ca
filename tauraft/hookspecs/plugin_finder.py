"""Finds the plugins of this process and checks their hooks.

A plugin is bundled, installed with an entry point in the group ``tauraft``, or passed in as a module, an object with
hooks or an FSM class. ``TAURAFT_PLUGIN_AUTOLOAD=0`` leaves out the bundled and the installed plugins.

A node needs all its plugins, so ``find_plugins`` fails if one of them cannot be loaded. The command line and the
console can work with a plugin missing, so they use ``call_each``, which keeps the failure of one plugin from affecting
the others.

``server.state_machine.registry`` checks that the state machines fit together, and ``hookspecs`` says when each hook is
called.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from importlib import import_module
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeGuard

from tauraft import hookspecs
from tauraft.errors import InvalidOption, PluginMissing, TauraftError
from tauraft.records import dataclass
from tauraft.util.variables import without_comment

if TYPE_CHECKING:
    import pluggy

    from tauraft.fsm import FSM


ENTRY_POINT_GROUP = "tauraft"
# The bundled plugins. They are not looked up by entry point, because reading package metadata is slow, and because
# frozen programs and copied folders have no such metadata.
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
    "rwlocks": "tauraft_plugins.rwlocks",
    "semaphores": "tauraft_plugins.semaphores",
    "windows": "tauraft_integrations.windows",
    "znodes": "tauraft_integrations.znodes",
}
# Up to version 0.3, the locks plugin included read-write locks and semaphores. A program that passes it in ``plugins=``
# therefore still gets all three.
_SPLIT_OFF = {OWN_PLUGINS["locks"]: (OWN_PLUGINS["rwlocks"], OWN_PLUGINS["semaphores"])}
# These have no hook but ``tauraft_fsms``, and importing them defines their state machines. ``call_each`` skips them.
_ONLY_FSMS = (OWN_PLUGINS["windows"], OWN_PLUGINS["znodes"])


@dataclass(frozen=True, slots=True)
class Plugins:
    hooks: Any  # pluggy's callers of the functions in ``hookspecs``
    fsms: list[type[FSM]]
    packages: dict[str, str]  # maps each top-level module to the distribution that provides it
    omits_bundled: bool = False  # whether the caller must add the bundled plugins


@dataclass(frozen=True, slots=True)
class _Source:
    """Describes where a plugin comes from. The plugin may not be imported yet.

    ``target`` and ``package`` are empty for a plugin that was passed in ``plugins=``.
    """

    name: str
    target: str  # the value of its entry point
    package: str
    get: Callable[[], object]

    def __str__(self) -> str:
        return f"the plugin {self.name!r}" + (f" of {self.package}" if self.package else "")

    def load(self) -> object:
        try:
            return self.get()
        except (Exception, SystemExit) as error:
            remedy = "reinstall" if self.target in OWN_PLUGINS.values() else "repair or uninstall"
            raise PluginMissing(
                f"{self} cannot be imported ({described(error)}); {remedy} {self.package}",
                package=self.package,
            ) from error


def find_plugins(
    given: Sequence[object] = (), *, autoload: bool | None = None, may_omit_bundled: bool = False
) -> Plugins:
    """Load all plugins of this process. Raises ``PluginMissing`` or ``InvalidOption``, which name the plugin at fault.

    With ``may_omit_bundled``, the bundled plugins are left out, unless another plugin may replace or conflict with one.
    """
    if not (_is_autoload_on() if autoload is None else autoload):
        return _ask_for_fsms(_load((), given))
    installed = list(_installed())
    if may_omit_bundled:
        found = _load(installed, given)
        if not _has_wrapper(found.hooks.tauraft_fsms):
            found = _ask_for_fsms(found)
            if not any(fsm.fsm_name.lower().startswith("tauraft") for fsm in found.fsms):
                return replace(found, omits_bundled=True)
    return _ask_for_fsms(_load([*_bundled(), *installed], given))


def _load(automatic: Iterable[_Source], given: Sequence[object]) -> Plugins:
    """Import the plugins and register their hooks."""
    manager = _new_manager()
    found = Plugins(manager.hook, [], {})
    for source in chain(sorted(automatic, key=lambda one: (one.name, one.target)), _passed_in(given)):
        plugin = source.load()
        if _is_fsm(plugin):
            found.fsms.append(plugin)
        else:
            _register(manager, plugin, source.name)
        if source.package:
            found.packages[source.target.partition(".")[0].partition(":")[0]] = source.package
    return found


def _ask_for_fsms(found: Plugins) -> Plugins:
    """Add the classes that the plugins' ``tauraft_fsms`` hooks return to ``found``, and return it."""
    provided = []
    for name, call in each_plugin(found.hooks, "tauraft_fsms"):
        try:
            provided += [list(fsms) if inspect.isgenerator(fsms) else fsms for fsms in call()]
        except TauraftError:
            raise
        except (Exception, SystemExit) as error:
            raise InvalidOption(
                f"tauraft_fsms of the plugin {name} failed ({described(error)}); repair or remove that plugin",
                option="plugins",
            ) from error
    for fsms in provided:
        if not isinstance(fsms, Iterable):
            raise InvalidOption(f"tauraft_fsms() must return a list of FSM classes, got {fsms!r}", option="plugins")
        for fsm in fsms:
            if not _is_fsm(fsm):
                _refuse_fsm_instance(fsm)
                raise InvalidOption(f"tauraft_fsms() returned {fsm!r}, which is not an FSM class", option="plugins")
            found.fsms.append(fsm)
    return found


def call_each[T](
    hook: str,
    use: Callable[[Callable[..., Any]], T],
    on_error: Callable[[TauraftError], object],
    given: Sequence[object] = (),
    *,
    always_bundled: bool = False,
) -> Iterator[tuple[str, T]]:
    """For each plugin that implements ``hook``, yield its description and the result of ``use(implementation)``.

    ``use`` calls the implementation with keyword arguments and checks what it returns. If a plugin cannot be loaded, or
    ``use`` raises, ``on_error`` gets an error that names the plugin, and the iteration continues with the next one.

    Plugins are loaded one at a time, the bundled ones first, so a caller that stops early does not load the rest.
    ``always_bundled`` includes the bundled plugins even with ``TAURAFT_PLUGIN_AUTOLOAD=0``.
    """
    autoload = _is_autoload_on()
    sources = chain(
        _bundled() if autoload or always_bundled else (), _installed() if autoload else (), _passed_in(given)
    )
    seen: list[object] = []
    for source in sources:
        if source.target in _ONLY_FSMS and hook != "tauraft_fsms":
            continue
        try:
            plugin = source.load()
            if _is_fsm(plugin) or any(plugin is other for other in seen):
                continue
            seen.append(plugin)
            try:
                implementation = _implementation(source, plugin, hook)
                if implementation is None:
                    continue
                result = use(implementation)
            except (Exception, SystemExit) as error:
                raise InvalidOption(f"{source} failed in {hook} ({described(error)})", option="plugins") from error
        except TauraftError as error:
            on_error(error)
        else:
            yield str(source), result


def each_plugin(hooks: Any, hook: str, **arguments: Any) -> list[tuple[str, Callable[[], list[Any]]]]:
    """Return a (name, function) pair for each plugin that implements ``hook``, in pluggy's order.

    Each function calls only its own plugin, and returns a list of the results that are not None. If any plugin
    implements the hook as a wrapper, the plugins cannot be called separately. There is then a single pair, whose
    function calls all of them.
    """
    caller = getattr(hooks, hook)
    found = caller.get_hookimpls()[::-1]
    # Remove the id that ``_register`` appends to each name.
    names = [one.plugin_name.rpartition(" ")[0] or one.plugin_name for one in found]
    if _has_wrapper(caller):
        whole = partial(caller, **arguments)
        return [(" or ".join(names), partial(_as_list, whole) if caller.spec.opts["firstresult"] else whole)]
    return [
        (name, partial(_as_list, one.function, *[arguments[wanted] for wanted in one.argnames]))
        for name, one in zip(names, found, strict=True)
    ]


def _has_wrapper(caller: pluggy.HookCaller) -> bool:
    return any(one.wrapper or one.hookwrapper for one in caller.get_hookimpls())


def _as_list(function: Callable[..., Any], *arguments: Any) -> list[Any]:
    result = function(*arguments)
    return [] if result is None else [result]


def described(error: BaseException) -> str:
    """Return the exception's class and text, even if its ``__str__`` fails."""
    try:
        text = str(error)
    except Exception:
        text = ""
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def list_of[T](kind: type[T], returned: object) -> list[T]:
    """Check that a hook returned instances of ``kind``, and return them as a list. None counts as no instances."""
    if returned is None:
        return []
    if isinstance(returned, str) or not isinstance(returned, Iterable):
        if inspect.iscoroutine(returned):
            returned.close()
        raise TypeError(f"expected a list of {kind.__name__}, got {type(returned).__name__}")
    found = list(returned)
    for item in found:
        if not isinstance(item, kind):
            raise TypeError(f"expected a list of {kind.__name__}, got {item!r:.100} in it")
    return found


def _implementation(source: _Source, plugin: object, hook: str) -> Callable[..., Any] | None:
    """Return a function that calls this plugin's implementation of ``hook`` alone, or None if it has none."""
    if source.target in OWN_PLUGINS.values():
        # Bundled plugins take every argument of their hooks and use no pluggy options, so pluggy need not be imported.
        return getattr(plugin, hook, None)
    manager = _new_manager()
    _register(manager, plugin, source.name)
    caller = getattr(manager.hook, hook)
    if not caller.get_hookimpls():
        return None
    return lambda **arguments: next(iter(caller(**arguments)), None)


def _is_autoload_on() -> bool:
    return without_comment(os.environ.get("TAURAFT_PLUGIN_AUTOLOAD", "1")) != "0"


def _bundled() -> Iterator[_Source]:
    for name, module in OWN_PLUGINS.items():
        yield _Source(name, module, "tauraft", partial(import_module, module))


def _installed() -> Iterator[_Source]:
    from importlib import metadata

    for point in sorted(metadata.entry_points(group=ENTRY_POINT_GROUP), key=lambda one: (one.name, one.value)):
        if point.value not in OWN_PLUGINS.values():
            yield _Source(point.name, point.value, point.value if point.dist is None else point.dist.name, point.load)


def _passed_in(given: Sequence[object]) -> Iterator[_Source]:
    for plugin in given:
        name = getattr(plugin, "__name__", type(plugin).__name__)
        yield _Source(name, "", "", partial(lambda same: same, plugin))
        for module in _SPLIT_OFF.get(name, ()):
            yield _Source(module, module, "tauraft", partial(import_module, module))


def _is_fsm(found: object) -> TypeGuard[type[FSM]]:
    if not isinstance(found, type):
        return False
    from tauraft.fsm import FSM  # imported late, because `tauraft --help` needs no state machine

    return issubclass(found, FSM)


def _refuse_fsm_instance(found: object) -> None:
    if _is_fsm(type(found)):
        name = type(found).__name__
        raise InvalidOption(
            f"expected an FSM class, got an instance of {name}; pass the class: {name}, not {name}()", option="plugins"
        )


def _new_manager() -> pluggy.PluginManager:
    import pluggy

    # Now that pluggy is imported, mark the functions that were collected so far. Later ones are marked immediately.
    hookspecs.hookspec.flush()
    hookspecs.hookimpl.flush()
    manager = pluggy.PluginManager("tauraft")
    manager.add_hookspecs(hookspecs)
    return manager


def _register(manager: pluggy.PluginManager, plugin: object, name: str) -> None:
    import pluggy

    if manager.is_registered(plugin):
        return
    known = {hook for hook in vars(hookspecs) if hook.startswith("tauraft_")}
    offered = [hook for hook in dir(plugin) if hook.startswith("tauraft_") and callable(getattr(plugin, hook))]
    for hook in offered:
        if hook not in known:
            raise InvalidOption(
                f"the plugin {name} implements {hook}, which is not a known hook; the hooks are "
                f"{', '.join(sorted(known))}",
                option="plugins",
            )
    if not offered:
        from tauraft.fsm import FSM

        _refuse_fsm_instance(plugin)
        fsms = [found for found, value in inspect.getmembers_static(plugin, _is_fsm) if value is not FSM]
        cure = f": pass its class {fsms[0]} (`--plugin {name}:{fsms[0]}`)" if fsms else ""
        raise InvalidOption(
            f"{name} is not a plugin: it has no hook such as tauraft_fsms, and is not an FSM class{cure}",
            option="plugins",
        )
    if isinstance(plugin, type) and any(inspect.isfunction(vars(plugin).get(hook)) for hook in offered):
        raise InvalidOption(
            f"{name} is a class with hooks; pass an instance of it: plugins=[{name}()]", option="plugins"
        )
    try:
        # The id keeps the name unique, because the user may pass two objects of the same class.
        manager.register(plugin, f"{name} {id(plugin):x}")
        manager.check_pending()
    except (pluggy.PluginValidationError, ValueError) as error:
        why = " ".join(str(error).split())
        raise InvalidOption(
            f"the plugin {name} does not match tauraft's hook specifications: {why}", option="plugins"
        ) from error
