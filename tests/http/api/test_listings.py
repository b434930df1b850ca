"""Locks, queues and dead letters are listed by prefix, in pages."""

from __future__ import annotations

from typing import Any
from urllib.parse import quote

import pytest

from tests.http.api.served import Served

NAMES = ("list", "list/", "list/1", "list/2", "list/\U0010ffff", "list0")
LISTED = [["list/", "list/1"], ["list/2", "list/\U0010ffff"]]


def pages(api: Served, path: str, field: str, key: str) -> list[list[Any]]:
    found = [api.ok("GET", f"{path}?prefix=list/&limit=2")]
    while (cursor := found[-1]["cursor"]) is not None:
        found.append(api.ok("GET", f"{path}?prefix=list/&limit=2&cursor={quote(cursor)}"))
    return [[one[key] for one in page[field]] for page in found]


def test_held_locks_are_listed(api: Served) -> None:
    session = api.session()
    for name in NAMES:
        api.ok("POST", f"/locks/{quote(name, safe='')}/acquire", **session)
    assert pages(api, "/locks", "locks", "name") == LISTED
    assert api.ok("GET", "/locks?prefix=list0")["locks"][0]["holder"]["label"] == "tester"


def test_queues_are_listed_with_their_counts(api: Served) -> None:
    for name in NAMES:
        api.cluster.queue(name).put("x")
    assert pages(api, "/queues", "queues", "name") == LISTED
    (queue,) = api.ok("GET", "/queues?prefix=list0&cursor=a")["queues"]
    assert queue == {"name": "list0", "ready": 1, "delayed": 0, "claimed": 0, "dead": 0, "paused": False}


def test_dead_letters_are_listed_with_their_reasons(api: Served) -> None:
    queue = api.cluster.queue("buried")
    for name in NAMES:
        queue.put("x", id=name)
        queue.claim().bury("bad")
    assert pages(api, "/queues/buried/dead", "items", "id") == LISTED
    first = api.ok("GET", "/queues/buried/dead")["items"][0]
    assert (first["id"], first["body"], first["reason"], first["attempts"]) == ("list", "x", "bad", 1)


@pytest.mark.parametrize(
    "path",
    ["/locks?limit=0", "/locks?limit=251", "/queues?limit=1001", "/queues/q/dead?limit=0", "/queues/q/dead?cursor=-1"],
)
def test_a_bad_limit_or_cursor_is_refused(api: Served, path: str) -> None:
    assert api.send("GET", path).failure == (400, "invalid-argument")
