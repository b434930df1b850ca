"""A member and a client run on two py-libp2p hosts of the application. It needs the extra ``libp2p``.

``expect=1`` suits only a cluster of one member. docs/integrations/libp2p.md has a program for three members.
"""

import tempfile

import trio
from libp2p import new_host
from libp2p.peer.peerinfo import info_from_p2p_addr
from multiaddr import Multiaddr

import tauraft


async def main(data_dir: str) -> None:
    first, second = new_host(), new_host()
    listen = [Multiaddr("/ip4/127.0.0.1/tcp/0")]
    async with first.run(listen), second.run(listen):
        await second.connect(info_from_p2p_addr(first.get_addrs()[0]))
        async with (
            tauraft.AsyncCluster("/raft/app", host=first, data_dir=data_dir, expect=1) as cluster,
            tauraft.AsyncClient("/raft/app", host=second) as client,
        ):
            await client.kv.put("greeting", b"hello")
            print(await cluster.get("greeting"), cluster.peer_id == str(first.get_id()))


with tempfile.TemporaryDirectory() as directory:
    trio.run(main, directory)
