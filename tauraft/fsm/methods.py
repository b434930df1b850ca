"""Derives a message class from the signature of a method that is marked with a bare ``@applies`` or ``@answers``.

The result is an ordinary message and an ordinary handler, so nothing outside the kit knows about such methods. The
derivation is a stored format: the tag is the method's name, and the fields are its parameters after ``self`` and the
context, with their names, order, types and defaults (docs/internals/commands.md).
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable
from inspect import Parameter
from types import FunctionType, UnionType, new_class
from typing import Any, Final, Generic, Literal, TypeVar, Union, get_args, get_origin, overload

import tauraft.fsm as kit  # That module imports this one, so its names exist only once a function here is called.
from tauraft.fsm.checks import Checked
from tauraft.fsm.codecs.codec import message_schema
from tauraft.fsm.codecs.registrations import registrations_in
from tauraft.fsm.declarations.compatibility import describe_message
from tauraft.fsm.declarations.hints import method_hint, signature_of

OnClass = TypeVar("OnClass", covariant=True)
OnInstance = TypeVar("OnInstance", covariant=True)

# The derived classes with their definitions, by (state machine, tag). Versions of a plugin must share one class for
# each tag, even if neither inherits from the other.
_DERIVED: Final[dict[tuple[str, str], list[tuple[object, Any]]]] = {}
# The version through whose class this process has last looked up each derived message, by (state machine, tag). The shared
# class cannot tell. Another thread may overwrite an entry at any time, so use it only for warnings.
named_versions: Final[dict[tuple[str, str], int]] = {}


class MessageMethod(Generic[OnClass, OnInstance]):
    """A handler that is its own message. On its class it is the message's class, and on an instance it is the method."""

    def __init__(self, role: Literal["applies", "answers"], function: Any) -> None:
        if not inspect.isfunction(function) or hasattr(function, "__tauraft__"):
            raise TypeError(
                f"@{role} takes a message class, or a plain method that handles no other message; got {function!r:.100}"
            )
        self.role, self.function = role, function
        self.__tauraft__ = ((role, self),)
        # The message class and the handler, by state machine, because several of those can share a mixin.
        self._derived: dict[str, tuple[Any, Callable[..., Any]]] = {}

    @overload
    def __get__(self, instance: None, owner: type, /) -> OnClass: ...
    @overload
    def __get__(self, instance: object, owner: type | None = None, /) -> OnInstance: ...
    def __get__(self, instance: object, owner: type | None = None, /) -> Any:
        if instance is not None:
            return self.function.__get__(instance, owner)
        derived = self._derived.get(getattr(owner, "fsm_name", ""))
        if derived is None:
            return self._without_fsm
        kind = derived[0]
        named_versions[kind.fsm, kind.tag] = getattr(owner, "version", 1)
        return kind

    def derive(self, fsm_name: str, owner: type) -> tuple[Any, Callable[..., Any]]:
        """Return the message class and its handler. ``owner`` is the class that defines the method."""
        if fsm_name not in self._derived:
            try:
                self._derived[fsm_name] = _derive(self.function, self.role == "applies", fsm_name, owner)
            except TypeError as error:
                raise TypeError(f"{owner.__name__}.{self.function.__name__}: {error}") from error
        return self._derived[fsm_name]

    def _without_fsm(self, *arguments: Any, **named: Any) -> None:
        raise TypeError(
            f"{self.function.__qualname__} belongs to no state machine; create its message through the FSM's class, "
            f"or with type(self).{self.function.__name__}(...) in a handler"
        )


def functions_of(cls: type) -> list[FunctionType]:
    """Return the functions that the body of a class defines, including those that are their own messages."""
    values = [one.function if isinstance(one, MessageMethod) else one for one in vars(cls).values()]
    return [one for one in values if isinstance(one, FunctionType)]


def is_derived(kind: Any) -> bool:
    """Return whether a message class was derived from a method."""
    return any(kind is known for _, known in _DERIVED.get((kind.fsm, kind.tag), ()))


def _derive(function: Any, is_command: bool, fsm_name: str, owner: type) -> tuple[Any, Callable[..., Any]]:
    if inspect.iscoroutinefunction(function):
        raise TypeError("a handler cannot be async, because log entries are applied synchronously")
    signature = signature_of(function)
    parameters = list(signature.parameters.values())
    if not parameters or parameters.pop(0).kind > Parameter.POSITIONAL_OR_KEYWORD:
        raise TypeError("its first parameter must be self; a decorator that wraps it must use functools.wraps")

    def resolve(annotation: Any, what: str) -> Any:
        if annotation is Parameter.empty:
            raise TypeError(f"{what} needs a type annotation, because it is sent to other processes")
        try:
            return method_hint(owner, function, annotation)
        except NameError as error:
            raise TypeError(
                f"cannot resolve the annotation of {what} ({error}); define or import the type at module level, "
                "above the class and outside `if TYPE_CHECKING`"
            ) from error

    def is_context(parameter: Parameter) -> bool:
        try:
            return resolve(parameter.annotation, "") is (kit.Context if is_command else kit.QueryContext)
        except TypeError:  # The context is never sent, so it needs no annotation that can be resolved.
            return parameter.name == "context"

    has_context = any(one.kind <= Parameter.POSITIONAL_OR_KEYWORD and is_context(one) for one in parameters[:1])
    if is_command and not has_context:
        raise TypeError(
            "its parameters must begin with (self, context: Context). To handle a message class instead, pass that "
            "class to the decorator, as in @applies(Add)"
        )
    fields = [
        one.replace(annotation=resolve(one.annotation, f"the parameter {one.name!r}"))
        for one in parameters[1 if has_context else 0 :]
    ]
    for field in fields:
        _check_field(field, is_command)
    answer = resolve(signature.return_annotation, "the return value")
    alternatives = get_args(answer) if get_origin(answer) in (Union, UnionType) else (answer,)
    if is_command and any((get_origin(one) or one) is kit.Ticket for one in alternatives):
        raise TypeError("a command that waits needs a message class; declare one, and pass it to @applies")
    base: Any = kit.Command if is_command else kit.Query
    names = [field.name for field in fields]

    def handle(fsm: Any, message: Any, context: Any) -> Any:
        arguments = {name: getattr(message, name) for name in names}
        return function(fsm, context, **arguments) if has_context else function(fsm, **arguments)

    return _message_class(function, fsm_name, base[answer], fields), handle


def _check_field(field: Parameter, is_command: bool) -> None:
    """Raise ``TypeError`` if a parameter, whose annotation is resolved, cannot be a field of a message."""
    what, hint = f"the parameter {field.name!r}", field.annotation
    if field.kind in (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD):
        raise TypeError(f"{what} is variadic, but a message has fixed fields; take a tuple or a Mapping instead")
    if field.kind is Parameter.POSITIONAL_ONLY:
        raise TypeError(f"{what} is positional-only, but a message stores its fields by name; remove the /")
    if field.name in kit.Message.__annotations__:
        raise TypeError(f"tauraft reserves the name of {what} in every message; give it another name")
    if not is_command and isinstance(hint, type) and kit.Query in hint.__mro__:
        raise TypeError(f"{what} is itself a query; to handle that class, write @answers({hint.__name__})")
    if hint is kit.Context or hint is kit.QueryContext:
        expected = "Context" if is_command else "QueryContext"
        raise TypeError(f"{what} cannot be sent; the context must directly follow self, and be a {expected}")
    try:
        hash(field.default)
    except TypeError:
        raise TypeError(f"{what} has a mutable default, which all calls would share; use a tuple or None") from None


def _message_class(function: Any, fsm_name: str, base: Any, fields: list[Parameter]) -> Any:
    """Return the message class with this definition, which is a new one only if no other method has the same."""
    tag = function.__name__
    body = {
        "__module__": function.__module__,
        "__qualname__": function.__qualname__,
        "__annotations__": {one.name: one.annotation for one in fields},
    }
    for one in fields:
        default = dataclasses.MISSING if one.default is Parameter.empty else one.default
        body[one.name] = dataclasses.field(default=default, kw_only=one.kind is Parameter.KEYWORD_ONLY)
    plain = new_class(tag, (Checked, base), {"fsm": fsm_name}, lambda namespace: namespace.update(body))
    kind: Any = dataclasses.dataclass(frozen=True, slots=True)(plain)
    schema = message_schema(kind)
    # Equal defaults can have different stored forms, and a notebook can register a type again.
    definition = base, fields, describe_message(schema), registrations_in(schema, kit.answer_schema(kind))
    known = _DERIVED.setdefault((fsm_name, tag), [])
    shared = next((other for other_definition, other in known if other_definition == definition), kind)
    if shared is kind:
        known.append((definition, kind))
    # An earlier definition may be gone, as after a reload, so pickle must find the class through the latest one.
    shared.__module__, shared.__qualname__ = function.__module__, function.__qualname__
    shared.__doc__ = function.__doc__ or shared.__doc__
    return shared
