"""Checks that a node's transport answers, lists its carriers, and limits the file descriptors."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from tauraft.testing.transport_suite import NAMESPACE, receive_count
from tauraft.transport.libp2p.carrier import Carrier
from tauraft.transport.transport import Transport

KEY = bytes(range(32))


async def answers(client: Transport, node: Transport) -> None:
    stream = await client.connect(NAMESPACE, addresses=node.addresses)
    stream.send(b"there?")
    assert await receive_count(stream, 1) == [b"there?"]
    await stream.aclose()


def carriers_of(node: Any) -> list[Carrier]:
    return list(node._host.muxer.carriers())


@contextmanager
def descriptors(limit: int) -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
