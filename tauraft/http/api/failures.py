"""Decides the HTTP status and the body for each error. The body has the same form as the command line's ``--json``."""

from __future__ import annotations

from typing import Any, Final

from tauraft import errors
from tauraft.http.json_forms import write_untyped

# A wait that times out gets 409 and not 408, because many clients and proxies automatically retry after a 408.
STATUSES: Final = {
    400: "The request is not valid.",
    401: "The token is missing, wrong or expired.",
    403: "The token's rank is too low, a plugin refused the caller, or the API is off on this address.",
    404: "The key, item, job, route or namespace does not exist.",
    405: "The route does not have this method.",
    408: "The body did not arrive in time.",
    409: "The cluster refused the command in its current state, or the wait timed out.",
    410: "The session has ended, or the revision is no longer kept.",
    413: "The body, a name or a value is too large.",
    429: "The server is at one of its limits. Retry after the time in `Retry-After`.",
    500: "A plugin failed.",
    503: "The cluster is unavailable through this member. Retry, at another member if possible.",
}
_BY_CODE: Final = {
    "needs-session": 400,
    "sql": 400,
    "not-authenticated": 401,
    "not-authorized": 403,
    "api-off": 403,
    "not-found": 404,
    "no-such-route": 404,
    "no-such-namespace": 404,
    "unknown-job": 404,
    "method-not-allowed": 405,
    "body-timeout": 408,
}
_BY_CLASS: Final[tuple[tuple[Any, int], ...]] = (
    (errors.TooLarge, 413),
    ((errors.InvalidArgument, errors.InvalidCommand), 400),
    ((errors.SessionLost, errors.Compacted), 410),
    (errors.Overloaded, 429),
    ((errors.Unavailable, errors.Shutdown, errors.PluginMissing, errors.SplitBrain, errors.WrongKey), 503),
    (errors.CommandFailed, 500),
)
_INTERNAL: Final = ("code", "outcome", "args", "retry_after")

SCHEMA: Final = {
    "type": "object",
    "required": ["error"],
    "properties": {
        "error": {
            "type": "object",
            "required": ["code", "message", "outcome", "details"],
            "properties": {
                "code": {"type": "string", "description": "The kind of error, such as `compare-failed`."},
                "message": {"type": "string"},
                "outcome": {
                    "enum": ["not-applied", "unknown"],
                    "description": "Whether this request certainly had no effect, or may have had one.",
                },
                "details": {"type": "object", "additionalProperties": True},
            },
        }
    },
}


def status_of(error: errors.TauraftError) -> int:
    return _BY_CODE.get(error.code) or next((status for kinds, status in _BY_CLASS if isinstance(error, kinds)), 409)


def body_of(error: errors.TauraftError) -> dict[str, Any]:
    """Return the JSON body of the response for ``error``.

    The body's field ``details`` contains the error's attributes. Integers in that field are written as strings.
    """
    names = [*error.wire_attributes, *(name for name in vars(error) if name[0] != "_" and name not in _INTERNAL)]
    if isinstance(error, errors.Compacted):
        names = [*(name for name in names if name != "oldest_us"), "oldest_time"]
    details = write_untyped({name: getattr(error, name) for name in names}, ints_as_text=True)
    message = errors.public_text(error)
    return {"error": {"code": error.code, "message": message, "outcome": error.outcome, "details": details}}
