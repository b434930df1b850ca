"""A caller must not share another caller's session by accident, or stall or exhaust the member that serves both."""

from __future__ import annotations

import tracemalloc
from contextlib import ExitStack, closing

import pytest

from tauraft.http.tokens import Bearer, make_token
from tauraft.keys import Rank
from tauraft.limits import MAX_UNANSWERED_BYTES, MAX_VALUE_BYTES
from tauraft.server.state_machine import change_log
from tests.http.api.served import KEY, Served, finish, new_cluster, serving
from tests.polling import wait_until


@pytest.mark.parametrize("winner", [0, 1])
def test_two_programs_with_the_same_token_and_keys_do_not_both_get_a_lock(api: Served, winner: int) -> None:
    key = f"billing-worker-request-{winner}"
    sessions = [api.ok("POST", "/sessions", {"ttl": 600}, idempotency_key=key)["session"] for _ in range(2)]
    acquire = "POST", f"/locks/twins-{winner}/acquire"
    api.ok(*acquire, tauraft_session=sessions[winner], idempotency_key="2")
    late = api.send(*acquire, tauraft_session=sessions[1 - winner], idempotency_key="2")
    assert late.status == 410
    assert api.ok("DELETE", "/session", tauraft_session=sessions[1 - winner]) == {"was_open": False}
    assert api.send("POST", "/sessions", {"ttl": 600}, idempotency_key=key).failure == (409, "request-id-reused")
    api.ok("POST", "/session/keepalive", tauraft_session=sessions[winner])


def test_a_retry_with_a_renewed_token_receives_the_grant(api: Served) -> None:
    renewed = make_token(KEY, Bearer(Rank.CLIENT, "tester", expires_s=10**11))
    headers = api.session() | {"idempotency_key": "id"}
    first = api.ok("POST", "/locks/renewed/acquire", **headers)
    assert api.ok("POST", "/locks/renewed/acquire", token=renewed, **headers) == first


def test_large_waits_are_refused_before_they_hold_up_the_members_other_commands(api: Served) -> None:
    session, body = api.session(), {"value": "v" * MAX_VALUE_BYTES}
    api.ok("POST", "/elections/large/campaign", **session)
    with ExitStack() as stack:
        for waiting in (1, 2):
            stack.enter_context(closing(api.begin("POST", "/elections/large/campaign?wait=300", body, **session)))
            wait_until(
                lambda waiting=waiting: len(api.ok("GET", "/elections/large")["candidates"]) == waiting, "it waits"
            )
        for _ in range(MAX_UNANSWERED_BYTES // MAX_VALUE_BYTES):
            refused = api.begin("POST", "/elections/large/campaign?wait=1", body, **session)
            assert finish(refused).failure == (429, "overloaded")
        api.ok("POST", "/session/keepalive", **session)
    wait_until(lambda: not api.ok("GET", "/elections/large")["candidates"], "the waits are withdrawn")
    assert api.send("POST", "/elections/large/campaign?wait=0.01", body, **session).failure == (409, "wait-timeout")


@pytest.mark.slow
def test_a_watch_that_missed_changes_does_not_copy_the_state() -> None:
    count, value = 300, bytes(100_000)
    assert count * len(value) > change_log.MAX_BYTES
    with new_cluster() as cluster, serving(cluster) as api:
        for number in range(count):
            cluster.kv.put(str(number), value)
        tracemalloc.start()
        try:
            with api.watch("/watch/kv?since_revision=1") as events:
                next(events)
                assert next(events)["data"]["missed"] is True
                peak_bytes = tracemalloc.get_traced_memory()[1]
                revision = cluster.kv.put("later", b"")
                assert next(events)["id"] == str(revision)
        finally:
            tracemalloc.stop()
    assert peak_bytes < count * len(value) // 2
