"""A visitor who has not signed in sees none of the texts that applications build from their data."""

from __future__ import annotations

import re
from html import unescape

import pytest

import tauraft.http
from tests.http.api.served import new_cluster
from tests.http.console.visitors import Visitor


def everything_linked(visitor: Visitor) -> str:
    """Return the text of all pages that the visitor can reach by links, without history and the table browser."""
    waiting, seen = ["/console/"], dict[str, str]()
    while waiting:
        if (path := waiting.pop()) not in seen and not re.search("at=|/tables|/files/", path):
            seen[path] = visitor.ask("GET", path)[1]
            waiting += map(unescape, re.findall(r'href="(/console/[^"]*)"', seen[path]))
    return "".join(seen.values())


def test_an_anonymous_visitor_cannot_load_the_health_report_by_its_url() -> None:
    with new_cluster() as cluster, tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        assert "free disk" in Visitor(server.address, cluster).see("cluster", part="health")
        assert "free disk" not in Visitor(server.address).ask("GET", "/console/cluster?part=health")[1]


@pytest.mark.slow
def test_no_page_shows_ids_reasons_values_or_tokens_to_an_anonymous_visitor() -> None:
    with new_cluster() as cluster, tauraft.http.serve(cluster, "127.0.0.1:0") as server:
        cluster.kv.put("private-key", b"private-value")
        mail = cluster.queue("mail")
        mail.put(b"private-body", id="private-dead-id")
        mail.claim().bury("private-failure")
        mail.put(b"x", id="private-claimed-id")
        claim = mail.claim()
        with (
            cluster.lock("refunds", reason="private-reason"),
            cluster.semaphore("pool", 2),
            cluster.group("workers").join(id="private-member"),
        ):
            stranger = everything_linked(Visitor(server.address))
            reader = everything_linked(Visitor(server.address, cluster))
        claim.ack()
    assert {*re.findall(r"private-[a-z-]+", reader)} == {
        f"private-{what}" for what in ("key", "value", "body", "dead-id", "failure", "claimed-id", "reason", "member")
    }
    assert all(name in stranger for name in ("mail", "refunds", "pool", "workers"))
    assert (">token<" in reader, ">token<" in stranger, "private-" in stranger) == (True, False, False)
