"""Checks the fields of Taubyte's commands, translates them into tauraft's messages, and builds their answers.

Everything runs through a ``Caller``, which acts with the peer id and rank of the sender, so this module makes no
decisions about authorization. Unknown fields are ignored, as in Taubyte.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final, Protocol, TypeVar

from tauraft import errors
from tauraft.errors import public_text
from tauraft.fsm import Command, Query
from tauraft.limits import PAGE_BYTES, SECOND_NS
from tauraft.server.mesh.taubyte.wire import Body
from tauraft.types import Consistency
from tauraft_primitives.kv.messages import Delete, Get, Keys, Put

R = TypeVar("R")

DEFAULT_TIMEOUT_S: Final = 5.0
# In Taubyte, a timeout limits only the wait in the leader's queue, so callers may pass a few milliseconds. Here it
# limits the whole command, so shorter timeouts are raised to this minimum.
MIN_TIMEOUT_S: Final = 1.0
MAX_TIMEOUT_S: Final = 60.0
MAX_BARRIER_NS: Final = 30 * SECOND_NS
# Taubyte's format has no paging, and its CBOR decoder refuses an array with more items than this.
MAX_LISTED_KEYS: Final = 131_072
MAX_LISTED_BYTES: Final = PAGE_BYTES

# These commands add a Taubyte node to a Raft group, or merge two groups.
_BETWEEN_TAUBYTE_NODES: Final = frozenset({"joinVoter", "exportFSM", "healAck"})


class Caller(Protocol):
    """Sends messages to the cluster on behalf of one peer, and raises ``Refused`` for those that it may not send."""

    async def submit(self, command: Command[R], *, timeout: float) -> R: ...

    async def query(self, query: Query[R], *, consistency: Consistency, timeout: float) -> R: ...

    async def status(self) -> Mapping[str, Any]:
        """Return the fields of this member's ``tauraft.types.Status`` as plain values. This needs no leader."""


class Commands:
    """Runs the Taubyte commands that one peer sends.

    ``started_ms`` is the Unix time at which this member's ``Gateway`` was created.
    """

    def __init__(self, caller: Caller, started_ms: int) -> None:
        self._caller, self._started_ms = caller, started_ms

    async def run(self, name: str, body: Body) -> Body:
        """Run a command and return its answer. Raises a ``TauraftError`` if it is invalid, refused or fails."""
        handlers: dict[str, Callable[[Body], Awaitable[Body]]] = {
            "set": self._set,
            "get": self._get,
            "delete": self._delete,
            "keys": self._keys,
            "exchangePeers": self._exchange_peers,
            "clusterInfo": self._cluster_info,
        }
        if name in _BETWEEN_TAUBYTE_NODES:
            # This text must not contain "no leader", because a Taubyte node would then start a new cluster of its own.
            raise errors.Refused(
                "not-supported",
                f"{name} is not supported: this is a tauraft cluster, and a Taubyte node cannot join or merge with it "
                "because their Raft protocols differ; connect as a client instead, or give the Taubyte nodes another "
                "namespace",
            )
        if name not in handlers:
            raise errors.InvalidCommand(f"the command {name!r:.50} is not registered; use one of {', '.join(handlers)}")
        return await handlers[name](body)

    async def _set(self, body: Body) -> Body:
        key, value = _text(body, "key"), body.get("value")
        if not isinstance(value, bytes | str):
            raise _invalid("value", "a byte string or text", value)
        put = Put(key, value.encode() if isinstance(value, str) else value)
        await self._caller.submit(put, timeout=_timeout_s(body))
        return {"success": True}

    async def _delete(self, body: Body) -> Body:
        # Encryption does not protect the command's name, so anybody who captures an encrypted ``set`` could resend its
        # body as a ``delete``.
        if "value" in body or "barrier" in body:
            raise errors.InvalidCommand("the body of a delete request must not contain a value or a barrier")
        await self._caller.submit(Delete(_text(body, "key")), timeout=_timeout_s(body))
        return {"success": True}

    async def _get(self, body: Body) -> Body:
        get = Get(_text(body, "key"))
        if "barrier" in body:
            entry = await self._caller.query(get, consistency="linearizable", timeout=_barrier_s(body["barrier"]))
        else:
            entry = await self._caller.query(get, consistency="stale", timeout=DEFAULT_TIMEOUT_S)
        return {"value": None if entry is None else entry.value, "found": entry is not None}

    async def _keys(self, body: Body) -> Body:
        prefix = "" if body.get("prefix") is None else _text(body, "prefix")
        keys: list[str] = []
        size_bytes, cursor = 0, None
        while True:
            page = await self._caller.query(Keys(prefix, None, cursor), consistency="stale", timeout=DEFAULT_TIMEOUT_S)
            keys += page.items
            size_bytes += sum(len(key.encode()) for key in page.items)
            if len(keys) > MAX_LISTED_KEYS or size_bytes > MAX_LISTED_BYTES:
                raise errors.TooLarge(
                    f"too many keys match: an answer is limited to {MAX_LISTED_KEYS} keys and {MAX_LISTED_BYTES} "
                    "bytes; use a longer prefix"
                )
            if (cursor := page.cursor) is None:
                return {"keys": keys}

    async def _exchange_peers(self, body: Body) -> Body:
        """Answer Taubyte's ``exchangePeers`` command with the list of members.

        The peers that the sender lists are ignored, because Taubyte nodes cannot join this cluster.
        """
        status = await self._caller.status()
        peer_ids = [status["peer_id"], *(member["peer_id"] for member in status["members"])]
        return {"start": self._started_ms, "seenAt": dict.fromkeys(peer_ids, 0)}

    async def _cluster_info(self, body: Body) -> Body:
        status = await self._caller.status()
        return {
            "leader": status["leader"] or "",
            "term": status["term"],
            "lastIndex": status["commit_index"],
            "memberCount": len(status["members"]),
            "nodeID": status["peer_id"],
        }


def error_answer(error: errors.TauraftError) -> Body:
    """Build the answer that reports ``error``. It is never encrypted, because Taubyte's client expects plaintext.

    Taubyte's client reads only ``error``. The other fields tell a program whether it can safely retry.
    """
    return {"error": public_text(error), "code": error.code, "outcome": error.outcome}


def _text(body: Body, field: str) -> str:
    value = body.get(field)
    if not isinstance(value, str):
        raise _invalid(field, "text", value)
    return value


def _timeout_s(body: Body) -> float:
    timeout_ms = body.get("timeout")
    if timeout_ms is None:
        return DEFAULT_TIMEOUT_S
    if type(timeout_ms) not in (int, float):
        raise _invalid("timeout", "a number of milliseconds", timeout_ms)
    return min(max(timeout_ms / 1000, MIN_TIMEOUT_S), MAX_TIMEOUT_S) if timeout_ms > 0 else DEFAULT_TIMEOUT_S


def _barrier_s(barrier_ns: Any) -> float:
    if type(barrier_ns) not in (int, float) or not 0 < barrier_ns <= MAX_BARRIER_NS:
        raise errors.InvalidBarrier(
            f"invalid barrier: it must be a timeout in nanoseconds, above 0 and at most {MAX_BARRIER_NS}",
            option="barrier",
        )
    return max(float(barrier_ns) / SECOND_NS, MIN_TIMEOUT_S)


def _invalid(field: str, expected: str, value: object) -> errors.InvalidArgument:
    found = "nothing" if value is None else type(value).__name__
    return errors.InvalidArgument(f"missing or invalid {field}: expected {expected}, got {found}", option=field)
