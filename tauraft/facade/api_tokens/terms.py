"""Reads and writes the *terms* of an API token, which are all of its text before the signature.

The terms are ``tauraft.RANK.NAME.EXPIRES``. A limited token adds ``.LIMITS``, which is JSON in base64 (SAFETY 74).
This module also computes signatures, with which ``tauraft.http.tokens`` signs and verifies the terms.
"""

from __future__ import annotations

import hmac
import json
import re
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Final

from tauraft.errors import InvalidArgument
from tauraft.facade.api_tokens.limits import NO_LIMITS, Limits
from tauraft.keys import Key, Rank, hkdf

NAME: Final = re.compile(r"[A-Za-z0-9_-]{1,64}")
NEVER: Final = 0
MAX_LIMITS_CHARACTERS: Final = 4_000  # proxies refuse a header of more than about 8 KiB
_TOKEN: Final = re.compile(
    rf"(tauraft\.(client|operator)\.({NAME.pattern})\.([0-9]{{1,12}})"
    rf"(?:\.([A-Za-z0-9_-]{{1,{MAX_LIMITS_CHARACTERS}}}))?)\.([0-9a-f]{{64}})"
)
_HEADER: Final = re.compile(r"\s*(authorization:\s*)?(bearer\s+)?", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class Bearer:
    """The caller that a token stands for. ``expires_s`` is a Unix time, or ``NEVER``.

    ``token_id`` is set by ``split_token``. It is a hash of the terms, under which the cluster stores a revocation.
    """

    rank: Rank
    name: str
    expires_s: int = NEVER
    limits: Limits = NO_LIMITS
    token_id: str = field(default="", compare=False)


def terms_of(bearer: Bearer) -> str:
    """Return the text to sign. Raises ``ValueError`` if the name is not valid, or if the limits are too long."""
    if not NAME.fullmatch(bearer.name):
        raise ValueError(f"a token's name must be 1 to 64 letters, digits, - or _, got {bearer.name!r}")
    terms, limits = f"tauraft.{bearer.rank.word}.{bearer.name}.{bearer.expires_s}", bearer.limits
    if limits == NO_LIMITS:
        return terms
    text = json.dumps([limits.read_only, limits.namespace, limits.prefixes], ensure_ascii=False, separators=(",", ":"))
    encoded = urlsafe_b64encode(text.encode()).decode().rstrip("=")
    if len(encoded) > MAX_LIMITS_CHARACTERS:
        raise ValueError(
            f"a token's limits may take {MAX_LIMITS_CHARACTERS} characters, got {len(encoded)}; use fewer or shorter "
            "prefixes"
        )
    return f"{terms}.{encoded}"


def split_token(token: str) -> tuple[Bearer, str, str] | None:
    """Return a token's bearer, terms and signature, without verifying them. Return None if the token is malformed."""
    match = _TOKEN.fullmatch(token)
    if match is None:
        return None
    terms, rank, name, expires_s, encoded, signature = match.groups()
    limits = NO_LIMITS if encoded is None else _read_limits(encoded)
    if limits is None:
        return None
    token_id = urlsafe_b64encode(sha256(terms.encode()).digest()[:15]).decode()
    return Bearer(Rank[rank.upper()], name, int(expires_s), limits, token_id), terms, signature


def signing_secret(key: Key, rank: Rank) -> bytes:
    return hkdf(key.derive(rank).secret, b"tauraft http tokens 1")


def signature_of(secret: bytes, terms: str) -> str:
    return hmac.digest(secret, terms.encode(), "sha256").hex()


def api_token_in(text: str) -> str | None:
    """Return ``text`` without a leading ``Authorization: Bearer``, or None if it does not begin like an API token."""
    token = _HEADER.sub("", text, count=1).rstrip()
    return token if token.startswith("tauraft.") else None


def id_to_revoke(token: str, namespace: str, keys: Iterable[Key]) -> str:
    """Return the id of ``token``. Raises ``InvalidArgument`` if revoking that id in ``namespace`` cannot be meant.

    One of ``keys`` must have signed the token. A mistyped token has another id, so the real token would keep working.
    """
    parts = split_token(token)
    if parts is None:
        raise InvalidArgument("the API token is malformed or incomplete; nothing was revoked", option="token")
    bearer, terms, signature = parts
    secrets = [signing_secret(key, bearer.rank) for key in keys if key.rank.includes(bearer.rank)]
    if not any(hmac.compare_digest(signature_of(secret, terms), signature) for secret in secrets):
        raise InvalidArgument(
            "the API token is mistyped, or was not signed with any of the caller's keys; nothing was revoked. Check the "
            "token, and use an operator or member key of the key that it was made from",
            option="token",
        )
    if bearer.limits.namespace not in ("", namespace):
        raise InvalidArgument(
            f"the token is limited to the namespace {bearer.limits.namespace}, so revoke it there and not in "
            f"{namespace}; nothing was revoked",
            option="token",
        )
    return bearer.token_id


def _read_limits(encoded: str) -> Limits | None:
    """Return None for any other form than the known one, so that a later version can add limits safely."""
    try:
        match json.loads(urlsafe_b64decode(encoded + "==")):
            case [bool(read_only), str(namespace), list(prefixes)] if all(type(one) is str and one for one in prefixes):
                return Limits(read_only, namespace, tuple(prefixes))
    except ValueError, RecursionError:
        pass
    return None
