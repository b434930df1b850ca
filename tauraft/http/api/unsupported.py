"""Refuses the headers whose sender would expect an effect that the JSON API does not have.

HTTP lets a server ignore most headers. But a write that ignores its condition overwrites data, and a request with two
different sessions may run in the wrong one. A read is refused only if it could return the wrong data. Browsers and caches
add conditions to reads by themselves, and accept a full response.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from tauraft.http.json_forms import invalid

_NO_VALIDATORS: Final = (
    "is not supported, because responses have no ETag or Last-Modified. To write or delete a key conditionally, pass "
    "if_revision, where 0 means that the key must not exist"
)
# If-Modified-Since and If-Range are absent, because they apply only to reads.
_REFUSED: Final = {
    b"if-match": _NO_VALIDATORS,
    b"if-none-match": _NO_VALIDATORS,
    b"if-unmodified-since": _NO_VALIDATORS,
    b"content-range": "is not supported, because a write replaces the whole value",
}
_SINGLE: Final = (b"authorization", b"tauraft-session", b"idempotency-key", b"last-event-id", b"tauraft-max-wait")


def check_headers(headers: Iterable[tuple[bytes, bytes]], method: str, namespace: str) -> None:
    """Raise ``InvalidArgument`` for a header that must not be ignored in a request that runs in ``namespace``.

    The names of the headers must be in lower case.
    """
    seen: dict[bytes, bytes] = {}
    for name, value in headers:
        if name in (b"tauraft-namespace", b"tauraft_namespace"):
            if value != namespace.encode():
                raise invalid(_shown(name), "does not select a namespace; add ?namespace= to the URL instead")
        elif method == "GET" and name != b"last-event-id":
            continue
        elif name in _SINGLE:
            if seen.setdefault(name, value) != value:
                raise invalid(_shown(name), "appears twice in the headers, with different values")
        elif name in _REFUSED:
            raise invalid(_shown(name), _REFUSED[name])
        elif name.startswith((b"tauraft-", b"tauraft_")):
            raise invalid(_shown(name), "is not a known header; send a session in the header Tauraft-Session")


def _shown(name: bytes) -> str:
    return name[:60].decode("latin-1").title()
