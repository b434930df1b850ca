"""Validates join tokens, and stores the keys that a node receives by joining (SAFETY 35,
docs/internals/connections.md).

The leader uses this module to check the contents of a token: its cluster, its expiry and the peers that may use it.
The token's use count and any revocation are stored in the replicated state (``protocol.system.UseToken``).
"""

from __future__ import annotations

import hmac
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tauraft.keys import Invitation, Key, Rank, read_key_file
from tauraft.storage.file_system import RealFileSystem, write_atomically

if TYPE_CHECKING:
    from tauraft.formation import JoinRequest


def invitation_of(request: JoinRequest, keys: Sequence[Key]) -> Invitation | None:
    """Verify the join token in ``request``, and return its contents, such as its cluster and expiry time.

    The request must prove that its sender knows the token's secret, which is derived from one of ``keys``. Return None
    if that proof is wrong, or was copied from another node's request.
    """
    for key in keys:
        if hmac.compare_digest(key.invite(request.token).proof_for(request.peer_id), request.proof):
            return Invitation.decode(request.token)
    return None


def why_not(invitation: Invitation | None, peer_id: str, cluster_id: bytes, now_s: float) -> str:
    """Return why this peer may not join with the token whose contents are ``invitation``, or "" if it may."""
    if invitation is None:
        return "it was made with another key: make a new one"
    if invitation.cluster_id != cluster_id:
        return "it is for another cluster"
    if invitation.expires_s <= now_s:
        return "it has expired: make a new one"
    if invitation.peer_ids and peer_id not in invitation.peer_ids:
        return f"it is for other nodes, not for {peer_id}"
    return ""


def key_file(data_dir: str) -> str:
    return os.path.join(data_dir, "members.key")


def save_keys(data_dir: str, secrets: Sequence[bytes]) -> tuple[Key, ...]:
    """Store the member keys for the next start, in the format of ``key_file=``."""
    keys = tuple(Key(Rank.MEMBER, secret) for secret in secrets)
    write_atomically(RealFileSystem(), key_file(data_dir), b"\n".join(key.encode() for key in keys))
    return keys


def saved_keys(data_dir: str) -> tuple[Key, ...]:
    try:
        return read_key_file(key_file(data_dir))
    except FileNotFoundError:
        return ()
