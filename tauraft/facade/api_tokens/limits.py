"""Decides whether a message or a watch stays within the limits of an API token (SAFETY 74).

``Delegate`` passes everything that it sends for a caller through these checks. They read the encoded parts that the
cluster will run, and refuse whatever they cannot decode or whatever declares nothing (``tauraft.fsm.touches``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, Final

from tauraft.errors import Refused
from tauraft.fsm import Command, Lookup, Message, Prefix, Query, TableName
from tauraft.fsm.codecs.payloads import decode_own_part
from tauraft.fsm.declarations.options import MessageOptions
from tauraft.fsm.touches import EVERYTHING, touched_by, touched_by_watch
from tauraft.limits import MAX_PART_DEPTH
from tauraft.protocol.delegation import SECRET_PREFIX_BYTES


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of an API token. An empty ``namespace`` allows all namespaces, and no ``prefixes`` allow all names."""

    read_only: bool = False
    namespace: str = ""
    prefixes: tuple[str, ...] = ()

    def check_namespace(self, namespace: str) -> None:
        if self.namespace not in ("", namespace):
            raise _refused(f"is limited to the namespace {self.namespace}, but the request is for {namespace!r:.200}")

    def check_message(self, whole: Message[Any]) -> list[Query[tuple[str, ...]]]:
        """Raise ``Refused`` if ``whole`` or one of its parts exceeds these limits.

        Return the queries for the names that only the cluster knows. Pass their answers to ``check_looked_up``.
        """
        if not (self.read_only or self.prefixes):
            return []
        ids: dict[Callable[[tuple[int, ...]], Query[tuple[str, ...]]], list[int]] = {}
        for message in _with_parts(whole):
            options = MessageOptions(type(message))
            if self.read_only and isinstance(message, Command) and not options.only_reads:
                raise _refused("is read-only, but the request would change something")
            for touched in touched_by(message) if self.prefixes else ():
                if isinstance(touched, Lookup):
                    ids.setdefault(touched.query, []).extend(touched.ids)
                else:
                    is_declared = options.touches is not None
                    self._check(touched, f"{message.fsm}/{message.tag}", takes_prefix=is_declared)
        return [query(tuple(found)) for query, found in ids.items()]

    def check_looked_up(self, names: tuple[str, ...]) -> None:
        # The error must not quote the names, because the caller does not know them.
        if not all(name.startswith(self.prefixes) for name in names):
            raise self._outside("has a claim or fencing token that was not issued for such a name")

    def check_watch(self, table: TableName[Any, Any], key: object, low: object, high: object) -> None:
        if self.prefixes:
            touched = touched_by_watch(key, low, high) if table.keyed_by_name else EVERYTHING
            self._check(touched, f"a watch of {table.full}", takes_prefix=table.keyed_by_name)

    def check_sql(self) -> None:
        if self != NO_LIMITS:
            raise _refused("is limited, but SQL reads every table and its past, so it needs a token without limits")

    def session_secret(self, peer: str, secret: bytes) -> bytes:
        """Return the secret that the cluster knows for a session whose credential contains ``secret``.

        A session may hold anything that its opener could acquire. For a limited token, the result is therefore a hash
        that includes the token's name and limits, so the token cannot use any other session, even with its credential.
        Secrets with the same prefix still share a prefix, as ``OpenFor`` requires.
        """
        if self == NO_LIMITS:
            return secret
        scope = "\0".join((peer, str(self.read_only), self.namespace, *sorted(self.prefixes)))
        salt, size = sha256(scope.encode()).digest(), SECRET_PREFIX_BYTES
        return sha256(salt + secret[:size]).digest()[:size] + sha256(salt + secret).digest()[size:]

    def _check(self, touched: str | Prefix, what: str, *, takes_prefix: bool) -> None:
        if touched == EVERYTHING and takes_prefix:
            raise self._outside("covers all names; pass a `prefix` that begins with one of the token's")
        if touched == EVERYTHING:
            raise self._outside(f"needs {what}, which is not restricted to a prefix")
        if isinstance(touched, Prefix):
            if not touched.text.startswith(self.prefixes):
                raise self._outside(f"covers all names that begin with {touched.text!r:.200}")
        elif not touched.startswith(self.prefixes):
            raise self._outside(f"uses the name {touched!r:.200}")

    def _outside(self, why: str) -> Refused:
        allowed = " or ".join(map(repr, self.prefixes))
        return _refused(f"is limited to names that begin with {allowed}, but the request {why}")


NO_LIMITS: Final = Limits()


def _with_parts(message: Message[Any], depth: int = 0) -> Iterator[Message[Any]]:
    yield message
    for field in message.encoded_parts:
        for data in getattr(message, field):
            part = decode_own_part(data) if depth <= MAX_PART_DEPTH else None
            if part is None:
                raise _refused("is limited, and this server cannot tell what a part of the request would do")
            yield from _with_parts(part, depth + 1)


def _refused(why: str) -> Refused:
    return Refused("not-authorized", f"the token {why}; nothing changed")
