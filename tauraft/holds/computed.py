"""Computes the name of a lock from the arguments of a decorated function.

``NameFunction`` decides which arguments the user's name function gets. Equivalent calls must produce the same name,
whether an argument is passed by position, by keyword or not at all, so each call is first bound to the signature of the
decorated function. ``DecoratorOnly`` raises a helpful error if such a decorator is used like a lock object.

The decorator itself is ``tauraft.holds.AsyncHoldDecorator``.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from inspect import BoundArguments, Parameter, Signature
from typing import TYPE_CHECKING, Any, Final

from tauraft.handle import check_callback

_VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)
_Arguments = tuple[tuple[Any, ...], Mapping[str, Any]]


class NameFunction:
    """Computes a name, such as a lock's, from the arguments of a call to the decorated ``function``.

    ``compute`` is the user's callback, for example ``lambda user: f"account/{user}"``. Arguments that the call omits
    have their default values.

    If all parameter names of ``compute`` also occur in ``function``, then ``compute`` gets only those arguments, by
    name. Otherwise ``compute`` gets all arguments, in the order of the signature of ``function``. The constructor
    raises ``TypeError`` if neither is possible.
    """

    def __init__(self, compute: Callable[..., object], function: Callable[..., object]) -> None:
        self.called = getattr(function, "__qualname__", None) or repr(function)
        self._compute = compute
        self._is_wrapped = hasattr(function, "__wrapped__")
        self._given = given = _signature(function)
        self._by_name: Signature | None = None
        wanted = _signature(compute)
        if given is None or wanted is None:
            return
        if set(_named(wanted)) <= set(_named(given)):
            self._by_name = wanted
        elif len(_named(given)) == len(given.parameters) and not self._is_wrapped:
            example = BoundArguments(given, dict.fromkeys(given.parameters))
            try:
                wanted.bind(*example.args, **example.kwargs)
            except TypeError:
                raise TypeError(
                    f"the function that computes the name of the lock or semaphore takes "
                    f"({', '.join(wanted.parameters)}), which does not match the decorated function "
                    f"{self.called}({', '.join(given.parameters)}); give it some or all of the same parameters"
                ) from None

    def __call__(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> object:
        args, kwargs = self._arguments(args, kwargs)
        return self._compute(*args, **kwargs)

    def _arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> _Arguments:
        if self._given is None:
            return args, kwargs
        try:
            call = self._given.bind(*args, **kwargs)
        except TypeError as error:
            # Another decorator may supply the missing arguments, so pass the call on unchanged.
            if self._is_wrapped:
                return args, kwargs
            raise TypeError(f"{self.called}(): {error}") from None
        call.apply_defaults()
        return (call.args, call.kwargs) if self._by_name is None else _selected(self._by_name, call)


def _selected(wanted: Signature, call: BoundArguments) -> _Arguments:
    """Return the (args, kwargs) to pass to a function with the signature ``wanted``, taken from ``call``.

    Each named parameter gets the argument of the same name. If the function has ``*args`` or ``**kwargs``, they get the
    remaining arguments.
    """
    values = {name: call.arguments[name] for name in _named(wanted)}
    rest = {one.kind: one.name for one in wanted.parameters.values() if one.kind in _VARIADIC}
    positional: list[Any] = []
    keywords: dict[str, Any] = {}
    for name, value in call.arguments.items():
        kind = call.signature.parameters[name].kind
        if kind is Parameter.VAR_POSITIONAL:
            positional += value
        elif kind is Parameter.VAR_KEYWORD:
            keywords |= value
        elif name in values:
            continue
        elif kind is not Parameter.KEYWORD_ONLY and Parameter.VAR_POSITIONAL in rest:
            positional.append(value)
        else:
            keywords[name] = value
    values |= {name: positional if kind is Parameter.VAR_POSITIONAL else keywords for kind, name in rest.items()}
    selected = BoundArguments(wanted, values)
    return selected.args, selected.kwargs


def _signature(function: Callable[..., object]) -> Signature | None:
    try:
        return inspect.signature(function)
    except TypeError, ValueError:
        return None  # some C functions have no signature


def _named(signature: Signature) -> list[str]:
    return [name for name, parameter in signature.parameters.items() if parameter.kind not in _VARIADIC]


def check_name_function(compute: Callable[..., object]) -> None:
    """Raise ``TypeError`` unless ``compute`` is a synchronous function.

    A name function must return the name directly, so it cannot be a coroutine function or a generator function.
    """
    check_callback(compute, "the name function", None)


def check_computed(result: object, called: str, *, several: bool) -> None:
    """Raise ``TypeError`` unless the name function returned a name or, with ``several``, a sequence of names."""
    if isinstance(result, list | tuple if several else str):
        return
    if inspect.iscoroutine(result):
        result.close()  # otherwise Python warns, much later, that it was never awaited
    raise TypeError(
        f"the name function of {called}() must return {'a list or tuple of str' if several else 'a str'}, got "
        f"{type(result).__name__}; {called}() was not called"
    )


class DecoratorOnly:
    """The base class of the decorators that ``cluster.lock(function)`` returns.

    Using one like a lock object, for example in a ``with`` statement, raises an error that explains the mistake.
    """

    _accessor: str  # the name of the cluster method that returned this decorator, such as "lock"

    def _misuse(self, use: str) -> str:
        return (
            f"{use} is not possible, because {self._accessor}() was given a function instead of a name. The result can "
            f"only be used as a decorator, as in `@cluster.{self._accessor}(lambda user: ...)`. For any other use, "
            "pass a name"
        )

    # Hide these methods from type checkers, which then report the same mistakes before the code runs.
    if not TYPE_CHECKING:

        def __getattr__(self, name):
            if name.startswith("_"):
                raise AttributeError(name)
            raise AttributeError(self._misuse(f"using {name!r}"))

        def __enter__(self, *exc):
            raise TypeError(self._misuse("a `with` block"))

        __exit__ = __aenter__ = __aexit__ = __enter__
