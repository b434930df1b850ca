"""Validates the options of a new API token, and signs it."""

from __future__ import annotations

import math
import secrets
import time
from collections.abc import Sequence
from datetime import timedelta
from typing import Final, Literal

from tauraft.errors import InvalidArgument
from tauraft.facade.api_tokens.limits import Limits
from tauraft.facade.api_tokens.terms import Bearer
from tauraft.fsm.checks import check_name, check_rate
from tauraft.http.tokens import RANKS, make_token
from tauraft.keys import parse_keys
from tauraft.types import as_seconds
from tauraft.util.names import check_namespace

MAX_HOURS: Final = 1e6
# A token without an expiry gets a random one after the year 30,000. It then differs from all earlier tokens of its name,
# which may have been revoked.
_FAR_FUTURE_S: Final = range(9 * 10**11, 10**12)


def create_token(
    key: bytes,
    name: str,
    *,
    rank: Literal["client", "operator"] = "client",
    ttl: float | timedelta | None = None,
    read_only: bool = False,
    namespace: str | None = None,
    prefixes: Sequence[str] | None = None,
) -> str:
    """Return a bearer token for the JSON API, as `tauraft key token` does. This does not contact the cluster.

    - ``key``: The cluster key, or the contents of a key file. If there are several keys, the last one is used.
    - ``name``: Who will use the token. Others see this name on its locks and sessions.
    - ``rank``: Only an operator's token can break locks.
    - ``ttl``: For how many seconds the token is valid. By default, it is valid as long as the key.
    - ``read_only``: The token can read, list and watch, but cannot change anything or open a session.
    - ``namespace``: The token works only in this namespace.
    - ``prefixes``: The token works only for keys, locks, queues and other names that begin with one of these.

    Raises ``TypeError`` or ``InvalidArgument`` if an argument is not valid.
    """
    ranks = {one.word: one for one in RANKS}
    if rank not in ranks:
        raise InvalidArgument(f'rank must be "client" or "operator", got {rank!r}', option="rank")
    if type(read_only) is not bool:
        raise TypeError(f"read_only must be a bool, got {type(read_only).__name__}")
    limits = Limits(read_only, "" if namespace is None else check_namespace(namespace), _checked_prefixes(prefixes))
    if ttl is None:
        expires_s = secrets.choice(_FAR_FUTURE_S)
    else:
        expires_s = math.ceil(time.time() + check_rate(as_seconds(ttl), "ttl", 1e-9, MAX_HOURS * 3600))
    try:
        signer = parse_keys(key)[-1]
        return make_token(signer, Bearer(ranks[rank], check_name(name), expires_s, limits))
    except InvalidArgument:
        raise
    except ValueError as error:
        raise InvalidArgument(str(error)) from None


def _checked_prefixes(prefixes: Sequence[str] | None) -> tuple[str, ...]:
    """Refuse the mistakes that would silently allow more names than the caller meant."""
    if prefixes is None:
        return ()
    if isinstance(prefixes, str):
        raise TypeError('prefixes must be a list of str, such as ["billing/"], got a str')
    checked = tuple(sorted({check_name(prefix, "a prefix") for prefix in prefixes}))
    if not checked:
        raise InvalidArgument("prefixes must not be empty; pass None to allow all names", option="prefixes")
    return checked
