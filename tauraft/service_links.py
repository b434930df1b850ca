"""Recognizes the environment variables that Kubernetes and Docker inject for a service or a linked container.

Their names begin with the name of the service, so a service called ``tauraft`` or ``tauraft-peers`` produces variables
that look like misspelled options. Some of them, such as ``TAURAFT_PORT``, are also mistakes that people make. Those are
told apart by their value.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

_PROTOCOL: Final = "(?:TCP|UDP|SCTP)"
# Kubernetes sets the first three forms. Both platforms set the last one, and Docker adds START and END for port ranges.
_UNMISTAKABLE: Final = re.compile(
    rf".+_(?:SERVICE_HOST|SERVICE_PORT|SERVICE_PORT_.+|PORT_\d+_{_PROTOCOL}(?:_(?:ADDR|PROTO|PORT|(?:PORT_)?(?:START|END)))?)"
)
_URL: Final = re.compile(rf"{_PROTOCOL}://.*:\d+", re.IGNORECASE)


def is_injected(variable: str, environment: Mapping[str, str]) -> bool:
    """Return whether a platform, rather than the user, has set ``variable`` in ``environment``."""
    if _UNMISTAKABLE.fullmatch(variable):
        return True
    if variable.endswith("_PORT") and _URL.fullmatch(environment[variable]):
        return True
    # Docker also sets ALIAS_NAME, and copies each variable of the linked container to ALIAS_ENV_<VARIABLE>.
    aliases = (variable[: found.start()] for found in re.finditer("_NAME$|_ENV(?=_)", variable))
    return any(_is_docker_link(alias, environment) for alias in aliases)


def _is_docker_link(alias: str, environment: Mapping[str, str]) -> bool:
    """Return whether ``ALIAS_NAME`` has the form ``/container/alias``."""
    link = re.fullmatch("/[^/]+/([^/]+)", environment.get(f"{alias}_NAME", ""))
    return link is not None and link[1].upper().replace("-", "_") == alias
