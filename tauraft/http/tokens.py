"""Creates and verifies the bearer tokens of the JSON API, without any I/O.

A token is its terms (``facade.api_tokens.terms``), a dot and a signature. The signature is an HMAC of the terms under a
secret that is derived from the key of the token's rank. A token therefore reveals no key, its terms cannot be altered,
and every member can verify it without storing anything. Removing a key revokes all tokens that were made from it.
"""

from __future__ import annotations

import hmac
from collections.abc import Iterable
from functools import lru_cache
from typing import Final

from tauraft.errors import Refused
from tauraft.facade.api_tokens.terms import NEVER, Bearer as Bearer, signature_of, signing_secret, split_token, terms_of
from tauraft.keys import Key, Rank

RANKS: Final = (Rank.CLIENT, Rank.OPERATOR)  # no HTTP route needs a member's privileges
CACHED_TOKENS: Final = 256
_REMEDY: Final = "`tauraft key token` prints one"


def make_token(key: Key, bearer: Bearer) -> str:
    """Sign a token. Raises ``ValueError`` if the name or the limits are not valid, or if the key's rank is too low."""
    terms = terms_of(bearer)
    return f"{terms}.{signature_of(signing_secret(key, bearer.rank), terms)}"


class Verifier:
    """Verifies API tokens against the cluster keys in ``keys``.

    A key can verify only tokens with the same or fewer privileges. A client key cannot verify an operator token.
    """

    def __init__(self, keys: Iterable[Key]) -> None:
        self._secrets: dict[str, list[bytes]] = {rank.word: [] for rank in RANKS}
        for key in keys:
            for rank in filter(key.rank.includes, RANKS):
                self._secrets[rank.word].append(signing_secret(key, rank))
        self._bearer_of = lru_cache(CACHED_TOKENS)(self._check_signature)  # invalid tokens raise, so are never cached

    def verify(self, token: str, now_s: float) -> Bearer:
        """Return the name, rank and expiry time in ``token``, or raise ``Refused`` if it is invalid or expired.

        The error never quotes the token, which is a secret.
        """
        bearer = self._bearer_of(token)
        if NEVER != bearer.expires_s <= now_s:
            raise unauthenticated("the token has expired")
        return bearer

    def _check_signature(self, token: str) -> Bearer:
        parts = split_token(token)
        if parts is None:
            if token.startswith(f"{Rank.GUEST.word}:"):
                raise Refused(
                    "not-authorized",
                    "expected an API token, got a join token, which only lets a node join the cluster; "
                    "`tauraft key token` prints an API token",
                )
            raise unauthenticated(
                "expected `Authorization: Bearer TOKEN` with a token from `tauraft key token`, not a key"
            )
        bearer, terms, signature = parts
        secrets = self._secrets[bearer.rank.word]
        if not any(hmac.compare_digest(signature_of(secret, terms), signature) for secret in secrets):
            raise unauthenticated("the token was not signed with any of this server's keys")
        return bearer


def unauthenticated(why: str) -> Refused:
    return Refused("not-authenticated", f"{why}; {_REMEDY}")
