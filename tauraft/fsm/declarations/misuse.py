"""Words the errors for a message or a decorator that is used in the wrong way."""

from __future__ import annotations

from collections.abc import Collection

import tauraft.fsm as kit  # That module imports this one, so its names exist only once a function here is called.


def wrong_message(expected: str, given: object) -> TypeError:
    """Return the error for an argument that is not the ``expected`` kind of message."""
    if advice := missing_call(given):
        return TypeError(f"{expected}, not a class; {advice}")
    if isinstance(given, kit.Command | kit.Query):
        advice = "; pass a query to query()" if isinstance(given, kit.Query) else "; pass a command to submit()"
    elif callable(given):
        advice = "; mark the method with @applies or @answers, and call it on its class to create a message"
    return TypeError(f"{expected}, not {type(given).__name__}{advice}")


def misplaced_arguments(method: str, given: object) -> TypeError:
    """Return the error for a call such as ``submit(Tally.add, "a", 1)``, whose first argument is ``given``."""
    name = (given if isinstance(given, type) else type(given)).__qualname__.rpartition("<locals>.")[2]
    message = name if missing_call(given) or isinstance(given, kit.Message) else "MyFsm.method"
    return TypeError(
        f"{method} takes one message, but got further arguments; pass them to the message, and options by keyword: "
        f"{method}({message}(...), timeout=...)"
    )


def missing_call(given: object) -> str:
    """Return advice if ``given`` is a message's class instead of a message, or else an empty string."""
    if not isinstance(given, type) or not issubclass(given, kit.Message):
        return ""
    name = given.__qualname__.rpartition("<locals>.")[2]
    return f"add parentheses, with any arguments, to create the message: {name}()"


def check_decorator(role: str, kind: object, options: Collection[str]) -> None:
    """Raise ``TypeError`` if ``@applies`` or ``@answers`` has empty parentheses, or ``options`` that it does not take."""
    if options:
        option, base = next(iter(options)), "Command" if role == "applies" else "Query"
        raise TypeError(
            f"@{role} has no option {option}. A message with options needs a message class: declare them as in "
            f"`class Name({base}[int], fsm=..., {option}=...)`, and write @{role}(Name)"
        )
    if kind is None:
        raise TypeError(f"@{role}() got no message class; pass one, or write @{role} without parentheses")
