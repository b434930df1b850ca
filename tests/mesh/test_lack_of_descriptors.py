"""A member on its own py-libp2p host survives a lack of file descriptors."""

from __future__ import annotations

import pytest

from tests.cluster.nodes import free_port
from tests.project.fresh_process import in_fresh_process

pytestmark = pytest.mark.slow

PEER = """
import trio
from libp2p import new_host
from libp2p.peer.peerinfo import info_from_p2p_addr
from multiaddr import Multiaddr

async def main():
    member, host = info_from_p2p_addr(Multiaddr(input())), new_host()
    async with host.run([]):
        await host.connect(member)
        print("connected", flush=True)
        await trio.to_thread.run_sync(input)

trio.run(main)
"""
MEMBER = """
import os, subprocess, sys, time
import tauraft
from tests.shortages import without_descriptors

os.environ["XDG_STATE_HOME"] = input()
with (
    subprocess.Popen([sys.executable, "-c", {peer!r}], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as peer,
    tauraft.Cluster("/raft/app", discovery=[], expect=1, libp2p="127.0.0.1:{port}") as cluster,
):
    print(f"/ip4/127.0.0.1/tcp/{port}/p2p/{{cluster.peer_id}}", file=peer.stdin, flush=True)
    assert peer.stdout.readline() == "connected\\n"
    with without_descriptors():
        peer.kill()
        time.sleep(2)  # the duration of the fault
    cluster.kv.put("greeting", "hello")
    print(cluster.get("greeting"))
"""


def test_the_first_disconnection_of_a_process_needs_no_descriptor(tmp_path):
    assert in_fresh_process(MEMBER.format(peer=PEER, port=free_port()), str(tmp_path)) == "b'hello'\n"
