"""Decides whether a client may send a command, a query or a call (SAFETY 43).

Some need an operator's key. Beyond that, plugins are asked (``tauraft_authorize``): by the replica that the client talks to, and again by
the leader for what is forwarded, so that a replica without the plugin is no way around it.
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
]  # (peer id, its rank, action) -> why it is refused, or None


def refused_to(rank: Rank, what: str) -> Refused | None:
    """None: whoever has a key of that rank may do ``what``, which operators may."""
    if rank.includes(Rank.OPERATOR):
        return None
    return Refused(
        "not-authorized",
        f"{what} needs an operator's key, and this is a {rank.word}'s; nothing changed: `tauraft key derive` makes an operator's from a "
        "member's, for encryption_key=",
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
    """Why it is refused, or None. If the message has commands inside, plugins are asked about each of them, too."""
    if depth > MAX_PART_DEPTH:
        return None  # it is refused later: nested too deep
    try:
        message = decode(payload)
        parts = [part for field in message.encoded_parts for part in getattr(message, field)]
    except InvalidCommand:
        return None  # it is refused later, as invalid
    if message.fsm != SYSTEM:
        found = authority(peer_id, rank, f"{verb}:{message.fsm}/{message.tag}")
        if found is not None:
            return found
    inner = (refusal(authority, decode, peer_id, rank, verb, part, depth + 1) for part in parts)
    return next(filter(None, inner), None)
