"""An echoing node that a test can kill or stop: ``python -m tests.transport.node_process NAME``.

It prints its peer id and address. It then reads members from its standard input, as lines of the form ``<peer id>
<address>``, and exits when the input closes.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from random import Random

import trio

from tauraft.testing.transport_suite import NAMESPACE, echo
from tauraft.transport.libp2p.transport import Libp2pTransport
from tauraft.transport.transport import Channel
from tests.transport.harnesses import private_key


class EchoSink:
    """Sends every frame back."""

    channel: Channel

    def frames_received(self, sender: str, frames: Sequence[bytes]) -> None:
        for frame in frames:
            self.channel.send(sender, frame)

    def peer_at_work(self, peer_id: str) -> None: ...

    def peer_closed(self, peer_id: str) -> None:
        return None


async def main(name: str) -> None:
    async with Libp2pTransport(private_key(name), random=Random(name)) as transport:
        sink = EchoSink()
        sink.channel = transport.open_channel(NAMESPACE, sink)
        transport.serve(NAMESPACE, echo)
        print(transport.peer_id, transport.addresses[0], flush=True)
        async with trio.lowlevel.FdStream(sys.stdin.fileno()) as stdin:
            async for line in stdin:
                peer_id, address = line.decode().split()
                sink.channel.set_members({peer_id: [address]})


if __name__ == "__main__":
    trio.run(main, sys.argv[1])
