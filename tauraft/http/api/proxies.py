"""Decides how long a request may wait if it came through a reverse proxy.

A long poll sends nothing until it ends. A proxy gives up on such a request after a minute or so, and nginx then takes
the member for dead and refuses other callers too. The wait therefore ends early, with its ordinary answer for a timeout.
docs/internals/http.md explains why the server does not keep the request alive instead.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from tauraft.http.api.endpoints import MAX_WAIT_S
from tauraft.http.json_forms import invalid

_FORWARDING_HEADERS: Final = (
    b"forwarded",
    b"via",
    b"x-forwarded-for",
    b"x-forwarded-host",
    b"x-forwarded-proto",
    b"x-real-ip",
)
_SECONDS: Final = re.compile(rb"[0-9]{1,9}(\.[0-9]{1,9})?")


def longest_wait_s(headers: Mapping[bytes, bytes], http_version: str, behind_proxy: bool, proxy_wait_s: float) -> float:
    """Return the most seconds that this request may wait. That is ``proxy_wait_s`` if it came through a proxy.

    ``behind_proxy`` says that all requests do. The header ``Tauraft-Max-Wait`` overrides the result. Any sender's
    headers count, because a false claim affects only the sender.
    """
    if (declared := headers.get(b"tauraft-max-wait")) is not None:
        if not _SECONDS.fullmatch(declared) or not float(declared):
            raise invalid("Tauraft-Max-Wait", "must be a number of seconds above 0, such as 25")
        return float(declared)
    # By default, nginx adds no header, but it forwards with HTTP/1.0, which hardly any client still uses.
    is_proxied = behind_proxy or http_version == "1.0" or any(name in headers for name in _FORWARDING_HEADERS)
    return proxy_wait_s if is_proxied else MAX_WAIT_S
