"""Authorization: decides whether a client may send a command, a query or a call (SAFETY 43).

Some requests need an operator's key. In addition, plugins can refuse a request through the ``tauraft_authorize`` hook.
The hook first runs on the replica that the client is connected to. If that replica forwards a command, the hook runs
again on the leader. A client therefore cannot bypass the hook by connecting to a replica that lacks the plugin.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Protocol

import msgpack

from tauraft.errors import InvalidCommand, Refused
from tauraft.fsm import Command, Message
from tauraft.fsm.declarations.options import MessageOptions
from tauraft.fsm.touches import Touched, touched_by, touched_by_watch
from tauraft.keys import Rank
from tauraft.limits import MAX_PART_DEPTH
from tauraft.protocol import Watch
from tauraft.protocol.delegation import Delegated, actions_of, split_watcher
from tauraft.util.names import SYSTEM


class Authority(Protocol):
    """Returns the error to raise if a peer may not perform ``action``, or None if it may.

    ``names`` returns what the request touches. It is called only if a hook reads names.
    """

    def __call__(
        self, peer_id: str, rank: Rank, action: str, names: Callable[[], Iterable[Touched]] | None = None, /
    ) -> Refused | None: ...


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


def watch_refusal(authority: Authority | None, peer_id: str, rank: Rank, watch: Watch) -> Refused | None:
    """Return a ``Refused`` error if the client may not have this watch, or None if it may.

    A gateway may watch on behalf of one of its callers. It then appends the caller's identity to the table name that it
    sends (see ``split_watcher``). That caller's permissions are checked instead of the gateway's.
    """
    table, caller = split_watcher(watch.table)
    action, names = f"watch:{table}", partial(_watched, watch)
    if caller is None:
        return None if authority is None else authority(peer_id, rank, action, names)
    if authority is None:
        return refused_to_delegate(rank)
    return refused_to_delegate(rank) or authority(*caller, "commands") or authority(*caller, action, names)


def _watched(watch: Watch) -> tuple[Touched]:
    low, high = (msgpack.unpackb(bound, use_list=False) if bound else None for bound in (watch.low, watch.high))
    return (touched_by_watch(low, None, None) if watch.low == watch.high else touched_by_watch(None, low, high),)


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
    if message.fsm != SYSTEM or message.by_operator:
        if (found := _own_refusal(authority, peer_id, rank, verb, message)) is not None:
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


def _own_refusal(authority: Authority, peer_id: str, rank: Rank, verb: str, message: Message[Any]) -> Refused | None:
    """Ask the plugins about ``message`` without its parts, and about each older message whose work it does.

    A hook that was written before the message existed therefore still decides about that work.
    """
    reads_names = False

    def names() -> Iterable[Touched]:
        nonlocal reads_names
        reads_names = True
        return touched_by(message)

    options = MessageOptions(type(message))
    tag = options.authorized_as(message)
    if tag != message.tag and tag.startswith("submit:"):  # a message's own tag may contain a colon too
        verb, _, tag = tag.partition(":")
    action = f"{verb}:{message.fsm}/{tag}"
    if (found := authority(peer_id, rank, action, names)) is not None:
        return found
    if reads_names and options.hides_a_name(message):
        return Refused(
            "not-authorized",
            f"a plugin (tauraft_authorize) decides by names, but this {message.fsm}/{message.tag} does not state all "
            "that it touches; nothing changed",
        )
    for kind, touched in options.also_authorized_as(message).items():
        action = f"{'submit' if issubclass(kind, Command) else 'query'}:{kind.fsm}/{kind.tag}"
        if (found := authority(peer_id, rank, action, partial(tuple, touched))) is not None:
            return found
    return None
