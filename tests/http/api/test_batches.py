"""Queue items are put and acknowledged in batches, and a claim has an expiry and a backoff."""

from __future__ import annotations

from typing import Any

import pytest

from tauraft.errors import Unavailable
from tauraft.facade.delegate import Delegate
from tests.http.api.served import Served


def claimed(api: Served, queue: str, count: int = 1) -> Any:
    api.ok("POST", f"/queues/{queue}/batch", {"items": [{"id": str(one), "body": "x"} for one in range(count)]})
    return api.ok("POST", f"/queues/{queue}/claim", {"n": count}, **api.session())["claims"]


def test_a_batch_puts_each_item_with_its_own_options(api: Served) -> None:
    items = [
        {"id": "a", "body": "1"},
        {"id": "a", "body": "2"},
        {"body_base64": "/w==", "priority": 5, "headers": {"h": "v"}},
        {"body": "4", "delay": 600},
        {"body": "5", "at": "2200-01-01T00:00:00Z"},
    ]
    first, again = (api.ok("POST", "/queues/put/batch", {"items": items}, idempotency_key="put") for _ in range(2))
    assert first == again and [one["duplicate"] for one in first["items"]] == [False, True, False, False, False]
    claims = api.ok("POST", "/queues/put/claim", {"n": 9}, **api.session())["claims"]
    assert [(one["body"], one["headers"]) for one in claims] == [(None, {"h": "v"}), ("1", {})]


@pytest.mark.parametrize("others", [[{"body": "x", "ttl": -1}], [{"body": "x"}] * 1_000])
def test_a_bad_batch_puts_nothing(api: Served, others: list[Any]) -> None:
    assert api.send("POST", "/queues/bad/batch", {"items": [{"body": "x"}, *others]}).status == 400
    assert api.ok("GET", "/queues/bad")["ready"] == 0


def test_an_empty_batch_succeeds(api: Served) -> None:
    assert api.ok("POST", "/queues/empty/batch", {"items": []}) == {"items": []}
    assert api.ok("POST", "/queues/empty/ack", {"tokens": []}) == {"stale": []}


def test_a_stale_claim_does_not_keep_the_rest_of_a_batch_from_being_acknowledged(api: Served) -> None:
    tokens = [one["token"] for one in claimed(api, "acked", 3)]
    api.ok("POST", f"/claims/{tokens[1]}/nack")
    for _ in range(2):
        assert api.ok("POST", "/queues/acked/ack", {"tokens": tokens}, idempotency_key="ack") == {"stale": [tokens[1]]}
    assert [api.cluster.queue("acked").get(id_).state for id_ in "012"] == ["acked", "ready", "acked"]


def test_a_claim_says_when_it_expires(api: Served) -> None:
    assert 10 < claimed(api, "timed")[0]["expires_in"] < 30


def test_a_retried_claim_has_the_time_that_is_left_now(api: Served) -> None:
    api.cluster.queue("retried").put("x")
    options: dict[str, Any] = {"idempotency_key": "retried", **api.session()}

    def claim() -> Any:
        return api.ok("POST", "/queues/retried/claim", {"visibility": 600}, **options)["claims"][0]

    token = claim()["token"]
    api.ok("POST", f"/claims/{token}/extend", {"seconds": 100})
    assert 50 < claim()["expires_in"] < 100
    api.ok("POST", f"/claims/{token}/nack")
    assert claim()["expires_in"] == 0


def test_a_claim_reaches_its_caller_even_if_its_time_cannot_be_read(
    api: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*arguments: object, **options: object) -> None:
        raise Unavailable("no leader", outcome="not-applied")

    monkeypatch.setattr(Delegate, "query", fail)
    assert claimed(api, "unread")[0]["expires_in"] is None


def test_a_failed_item_is_returned_with_backoff(api: Served) -> None:
    session = api.session()
    api.cluster.queue("failed").put("x", id="i")
    for attempt in range(1, 8):
        (claim,) = api.ok("POST", "/queues/failed/claim", **session)["claims"]
        api.ok("POST", f"/claims/{claim['token']}/nack", {"backoff": attempt == 7})
    assert 32 < api.cluster.queue("failed").get("i").due_in <= 64


def test_backoff_and_a_delay_exclude_each_other(api: Served) -> None:
    (claim,) = claimed(api, "both")
    assert api.send("POST", f"/claims/{claim['token']}/nack", {"backoff": True, "delay": 5}).status == 400
