"""Authorization: decides whether a client may send a command, a query or a call (SAFETY 43).

Some requests need an operator's key. In addition, plugins can refuse a request through the ``tauraft_authorize`` hook.
The hook runs on the replica that the client is connected to, and again on the leader for forwarded commands. A client
therefore cannot bypass it by using a replica that lacks the plugin.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm import Message
from tauraft.keys import Rank
from tauraft.limits import MAX_PART_DEPTH
from tauraft.names import SYSTEM

Authority: TypeAlias = Callable[
    [str, Rank, str], Refused | None
]  # (peer id, its rank, action) -> the error to raise, or None if the action is allowed


def refused_to(rank: Rank, what: str) -> Refused | None:
    """Return a ``Refused`` error for the operator-only action ``what``, or None if this ``rank`` may perform it."""
    if rank.includes(Rank.OPERATOR):
        return None
    return Refused(
        "not-authorized",
        f"{what} needs an operator's key, but the caller has a {rank.word}'s key; nothing changed. Create an "
        "operator's key from a member's key with `tauraft key derive`, and pass it as encryption_key=",
    )


def refusal(
    authority: Authority,
    decode: Callable[[bytes], Message[Any]],
    peer_id: str,
    rank: Rank,
    verb: str,
    payload: bytes,
    depth: int = 0,
) -> Refused | None:
    """Ask the plugins to authorize the message in ``payload``. Return a ``Refused`` error, or None if it is allowed.

    Commands nested in the message, such as the parts of a transaction, are checked too.
    """
    if depth > MAX_PART_DEPTH:
        return None  # validation rejects it later, because it is nested too deeply
    try:
        message = decode(payload)
        parts = [part for field in message.encoded_parts for part in getattr(message, field)]
    except InvalidCommand:
        return None  # validation rejects it later
    if message.fsm != SYSTEM:
        found = authority(peer_id, rank, f"{verb}:{message.fsm}/{message.tag}")
        if found is not None:
            return found
    inner = (refusal(authority, decode, peer_id, rank, verb, part, depth + 1) for part in parts)
    return next(filter(None, inner), None)
