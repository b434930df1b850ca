"""A client of Taubyte's command format. It is written from the format's description, and shares no code with tauraft."""

from __future__ import annotations

import os
from typing import Any

import cbor2
import trio
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

NAMESPACE = "/raft/app"
TIMEOUT_S = 60


def header(length: int) -> bytes:
    return b"\x01\xec\x01\x00\x00" + length.to_bytes(8, "little") + b"\x00"


def request(name: str, body: Any) -> bytes:
    payload = cbor2.dumps({16: name, 64: body})
    return header(len(payload)) + payload


def answer_in(frame: bytes) -> dict[str, Any]:
    assert frame[:14] == header(len(frame) - 14)
    return cbor2.loads(frame[14:])


def sealed(key: bytes, body: Any) -> dict[str, bytes]:
    nonce = os.urandom(12)
    return {"data": nonce + AESGCM(key).encrypt(nonce, cbor2.dumps(body), None)}


def unsealed(key: bytes, answer: Any) -> dict[str, Any]:
    assert list(answer) == ["data"], answer
    return cbor2.loads(AESGCM(key).decrypt(answer["data"][:12], answer["data"][12:], None))


class Peer:
    """Sends commands from the py-libp2p ``host``, which runs in the loop of ``portal``."""

    def __init__(self, host: Any, portal: Any) -> None:
        self.host, self.portal = host, portal
        self.id = str(host.get_id())

    def command(self, cluster: Any, name: str, body: Any, key: bytes | None = None) -> dict[str, Any]:
        """Send a command, sealed if there is a ``key``, and return the plain answer."""
        answer = self.send(cluster, request(name, body if key is None else sealed(key, body)))
        return answer if key is None or "error" in answer else unsealed(key, answer)

    def send(self, cluster: Any, frame: bytes) -> dict[str, Any]:
        return self.portal.call(self.exchange, cluster.addresses[0], cluster.namespace, frame)

    async def exchange(self, address: str, namespace: str, frame: bytes) -> dict[str, Any]:
        """Write all of ``frame`` and then read the answer, as Taubyte's client does."""
        from libp2p.peer.peerinfo import info_from_p2p_addr
        from multiaddr import Multiaddr

        other = info_from_p2p_addr(Multiaddr(address))
        with trio.fail_after(TIMEOUT_S):
            if other.peer_id not in self.host.get_connected_peers():
                await self.host.get_network().dial_addr(Multiaddr(address), other.peer_id)
            stream = await self.host.new_stream(other.peer_id, [f"/raft/v1{namespace}"])
            await stream.write(frame)
            data = b""
            while len(data) < 14 or len(data) < 14 + int.from_bytes(data[5:13], "little"):
                data += await stream.read(65_536)
            await stream.close()
        return answer_in(data)
