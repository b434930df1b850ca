"""Tests the lookup of SRV records, against name servers that run in threads of the test."""

from __future__ import annotations

import socket
import threading

import dns.flags
import dns.message
import dns.resolver
import dns.rrset
from dns.nameserver import Do53Nameserver

from tauraft.discovery.dns import services

NAME = "_tauraft._tcp.app.test."


def answer(server: socket.socket) -> None:
    data, asker = server.recvfrom(512)
    answered = dns.message.make_response(dns.message.from_wire(data))
    answered.answer.append(dns.rrset.from_text(NAME, 60, "IN", "SRV", "0 0 4001 node-1.app.test."))
    server.sendto(answered.to_wire(), asker)


def test_srv_lookup_falls_back_to_the_next_name_server() -> None:
    with socket.socket(type=socket.SOCK_DGRAM) as dead, socket.socket(type=socket.SOCK_DGRAM) as alive:
        for server in (dead, alive):
            server.bind(("127.0.0.1", 0))
        threading.Thread(target=answer, args=[alive], daemon=True).start()
        resolver = dns.resolver.Resolver(configure=False)
        resolver.nameservers = [Do53Nameserver("127.0.0.1", server.getsockname()[1]) for server in (dead, alive)]
        assert services(NAME, resolver) == [("node-1.app.test", 4001)]
