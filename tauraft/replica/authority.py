"""Authorization: decides whether a client may send a command, a query or a call (SAFETY 43).

Some requests need an operator's key. In addition, plugins can refuse a request through the ``tauraft_authorize`` hook.
The hook first runs on the replica that the client is connected to. If that replica forwards a command, the hook runs
again on the leader. A client therefore cannot bypass the hook by connecting to a replica that lacks the plugin.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm import Message
from tauraft.keys import Rank
from tauraft.limits import MAX_PART_DEPTH
from tauraft.names import SYSTEM
from tauraft.protocol.delegation import Delegated, actions_of, split_watcher

Authority: TypeAlias = Callable[
    [str, Rank, str], Refused | None
]  # (peer id, its rank, action) -> the error to raise, or None if the action is allowed


def refused_to(rank: Rank, what: str) -> Refused | None:
    """Return a ``Refused`` error if a caller of this ``rank`` may not perform the operator-only action ``what``.

    Return None if the action is allowed.
    """
    if rank.includes(Rank.OPERATOR):
        return None
    return Refused(
        "not-authorized",
        f"{what} needs an operator's key, but the caller has a {rank.word}'s key; nothing changed. Create an "
        "operator's key from a member's key with `tauraft key derive`, and pass it as encryption_key=",
    )


def refused_to_delegate(rank: Rank) -> Refused | None:
    """Return a ``Refused`` error unless a client of this ``rank`` may act for another caller (SAFETY 49)."""
    if rank is Rank.MEMBER:
        return None
    return Refused(
        "not-authorized",
        f"acting for another caller needs a member's key, but this process has a key of rank {rank.word}; nothing changed",
    )


def watch_refusal(authority: Authority | None, peer_id: str, rank: Rank, table: str) -> Refused | None:
    """Return a ``Refused`` error if the client may not watch ``table``, or None if it may.

    A gateway may watch on behalf of one of its callers. It then appends the caller's identity to the table name that it
    sends as ``table`` (see ``split_watcher``). That caller's permissions are checked instead of the gateway's.
    """
    table, caller = split_watcher(table)
    if caller is None:
        return None if authority is None else authority(peer_id, rank, f"watch:{table}")
    if authority is None:
        return refused_to_delegate(rank)
    return refused_to_delegate(rank) or authority(*caller, "commands") or authority(*caller, f"watch:{table}")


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

    Commands nested in the message, such as the parts of a transaction, are checked too. If the message acts for
    another caller, the plugins are asked about that caller instead.
    """
    if depth > MAX_PART_DEPTH:
        return None  # the message is nested too deeply, so validation rejects it later
    try:
        message = decode(payload)
        parts = [part for field in message.encoded_parts for part in getattr(message, field)]
    except InvalidCommand:
        return None  # the message is invalid, so validation rejects it later
    if message.fsm != SYSTEM:
        found = authority(peer_id, rank, f"{verb}:{message.fsm}/{message.tag}")
        if found is not None:
            return found
    elif isinstance(message, Delegated):
        if (found := refused_to_delegate(rank)) is not None:
            return found
        peer_id, rank = message.peer_id, message.rank
        for action in actions_of(message):
            if (found := authority(peer_id, rank, action)) is not None:
                return found
    inner = (refusal(authority, decode, peer_id, rank, verb, part, depth + 1) for part in parts)
    return next(filter(None, inner), None)
