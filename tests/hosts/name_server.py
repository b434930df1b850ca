"""A name server for test hosts: ``python -m tests.hosts.name_server '{"app.internal A": ["10.0.0.5"]}'``.

It prints a line when it is ready, and answers NXDOMAIN for unknown names. Records use dnspython's text format, such as
``0 0 4001 host1.internal.`` for SRV.
"""

from __future__ import annotations

import json
import socket
import sys

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset


def answer(question: bytes, records: dict[str, list[str]]) -> bytes:
    asked = dns.message.from_wire(question)
    said = dns.message.make_response(asked)
    said.flags |= dns.flags.RA
    name, kind = asked.question[0].name, dns.rdatatype.to_text(asked.question[0].rdtype)
    found = records.get(f"{name.to_text(omit_final_dot=True)} {kind}")
    if found is not None:
        said.answer.append(dns.rrset.from_text(name, 5, "IN", kind, *found))
    elif not any(known.startswith(f"{name.to_text(omit_final_dot=True)} ") for known in records):
        said.set_rcode(dns.rcode.NXDOMAIN)
    return said.to_wire()


if __name__ == "__main__":
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as server:
        server.bind(("0.0.0.0", 53))
        print("answers", flush=True)
        while True:
            question, sender = server.recvfrom(4096)
            server.sendto(answer(question, json.loads(sys.argv[1])), sender)
