"""Opens the transport of a detour, with the keys that are current at that moment."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from random import Random

import trio

from tauraft.engine.worker_threads import run_in_thread
from tauraft.keys import Key, Rank, read_key_file
from tauraft.storage.user_key import user_key
from tauraft.transport.transport import Transport
from tauraft.util.addresses import is_loopback

READ_KEYS_S = 1.0  # The key file may be on the hanging disk that has frozen the node.


@asynccontextmanager
async def open_detour_transport(
    keys: Sequence[Key], key_file: str | None, addresses: Sequence[str], random: Random, *, insecure: bool
) -> AsyncIterator[Transport | None]:
    """Open a transport that only dials. Yield None if a member key is needed and the process has none.

    ``keys`` are those with which the process started. They are used unless ``key_file`` can be read.
    """
    # Imported here, so that a client of a healthy node does not load libp2p.
    from tauraft.client.links.key_file import follow_key_file
    from tauraft.transport.libp2p.transport import Libp2pTransport

    if key_file is not None:
        with suppress(OSError, ValueError), trio.move_on_after(READ_KEYS_S):
            keys = await run_in_thread(lambda: read_key_file(key_file), abandon_on_cancel=True)
    elif not keys and not insecure and all(map(is_loopback, addresses)):
        keys = [Key(Rank.MEMBER, user_key())]
    if not (keys[0].rank is Rank.MEMBER if keys else insecure):
        yield None
        return
    # With the node's identity, this process would receive the Raft streams that are meant for the node (SAFETY 97).
    transport = Libp2pTransport(os.urandom(32), random=random, listen=(), encryption_keys=_encoded(keys))
    async with transport, trio.open_nursery() as nursery:
        if key_file is not None and keys:
            nursery.start_soon(follow_key_file, key_file, keys, lambda new: transport.use_keys(_encoded(new)))
        yield transport
        nursery.cancel_scope.cancel()


def _encoded(keys: Sequence[Key]) -> list[bytes]:
    return [key.encode() for key in keys]
