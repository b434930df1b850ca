"""The bundled routes act on the same state as Python callers."""

from __future__ import annotations

from contextlib import closing

import anyio
import pytest

import tauraft
from tauraft.server.state_machine import change_log
from tests.http.api.served import KEY, OPERATOR, Served, finish, new_cluster, serving
from tests.polling import wait_until


class TestKeys:
    def test_text_and_bytes_are_shared_with_python(self, api: Served) -> None:
        revision = api.ok("PUT", "/kv/text/a", {"value": "é"})["revision"]
        entry = api.cluster.kv.get("text/a")
        assert (entry.value, str(entry.revision)) == ("é".encode(), revision)
        api.cluster.kv.put("text/b", b"\xff")
        found = api.ok("GET", "/kv/text/b")
        assert (found["value"], found["value_base64"]) == (None, "/w==")

    @pytest.mark.parametrize(("quoted", "key"), [("a%2Fb", "a/b"), ("n%0A", "n\n"), ("/x/", "/x/"), ("%2525+", "%25+")])
    def test_a_key_may_contain_any_character(self, api: Served, quoted: str, key: str) -> None:
        api.ok("PUT", f"/kv/{quoted}", {"value": quoted})
        assert api.cluster.kv.get(key).value == quoted.encode()

    def test_a_failed_comparison_returns_the_current_entry(self, api: Served) -> None:
        revision = api.ok("PUT", "/kv/cas", {"value": "1", "if_revision": 0})["revision"]
        for reply in (
            api.send("PUT", "/kv/cas", {"value": "2", "if_revision": 0}),
            api.send("DELETE", f"/kv/cas?if_revision={int(revision) + 1}"),
        ):
            assert reply.failure == (409, "compare-failed")
            entry = reply.json["error"]["details"]["entry"]
            assert (entry["value"], entry["revision"]) == ("1", revision)
        assert api.ok("DELETE", f"/kv/cas?if_revision={revision}") == {"deleted": 1}
        assert api.send("GET", "/kv/cas").failure == (404, "not-found")

    def test_a_misspelled_condition_writes_nothing(self, api: Served) -> None:
        assert api.send("PUT", "/kv/typo", {"value": "", "if_revison": 1}).status == 400
        assert api.send("PUT", "/kv/typo?if_revision=1", {"value": ""}).status == 400
        assert api.cluster.kv.get("typo") is None

    def test_a_listing_comes_in_pages(self, api: Served) -> None:
        for name in "abc":
            api.cluster.kv.put(f"page/{name}", name)
        first = api.ok("GET", "/kv?prefix=page/&limit=2")
        second = api.ok("GET", f"/kv?prefix=page/&cursor={first['cursor']}")
        assert [one["value"] for one in first["entries"] + second["entries"]] == ["a", "b", "c"]
        assert second["cursor"] is None

    def test_an_ephemeral_key_ends_with_its_session_and_needs_one(self, api: Served) -> None:
        session, body = api.session(), {"value": "", "ephemeral": True}
        assert api.send("PUT", "/kv/alive", body).failure == (400, "needs-session")
        api.ok("PUT", "/kv/alive", body, **session)
        assert api.cluster.kv.get("alive") is not None
        api.ok("DELETE", "/session", **session)
        wait_until(lambda: api.cluster.kv.get("alive") is None, "the key is deleted")


@pytest.mark.slow
class TestWatches:
    def test_a_watch_resumes_from_its_first_id_and_keeps_a_revision_together(self, api: Served) -> None:
        with api.watch("/watch/kv?prefix=seen/") as events:
            start = next(events)["id"]
        with api.cluster.kv.batch() as batch:
            batch.put("seen/a", "1")
            batch.put("seen/b", "2")
            batch.put("unseen", "3")
        with api.watch("/watch/kv?prefix=seen/&since_revision=0", last_event_id=start) as events:
            assert next(events) == {"id": start}
            both = next(events)
        assert [change["key"] for change in both["data"]["changes"]] == ["seen/a", "seen/b"]
        with api.watch("/watch/kv?key=seen/a", last_event_id=both["id"]) as events:
            next(events)
            api.cluster.kv.delete("seen/b")
            api.cluster.kv.delete("seen/a")
            assert next(events)["data"]["changes"] == [{"type": "delete", "key": "seen/a", "entry": None}]

    def test_a_watch_with_a_wait_ends_by_itself(self, api: Served) -> None:
        with api.watch("/watch/kv?key=quiet&wait=0.01") as events:
            assert [event["event"] for event in events] == ["position"]

    def test_a_watch_says_when_it_has_missed_changes(self, api: Served) -> None:
        since = api.cluster.kv.put("gap", b"")
        for _ in range((change_log.MAX_BYTES >> 20) + 2):
            api.cluster.kv.put("gap", bytes(1 << 20))
        with api.watch(f"/watch/kv?key=gap&since_revision={since}") as events:
            next(events)
            assert next(events)["data"]["missed"] is True

    def test_a_watch_ends_with_an_error_when_its_cluster_closes(self) -> None:
        with new_cluster() as cluster, serving(cluster) as api, api.watch("/watch/kv") as events:
            next(events)
            cluster.close()
            assert [event["event"] for event in events] == ["error"]


class TestLocks:
    def test_a_request_for_a_held_lock_is_told_how_to_wait(self, api: Served) -> None:
        with api.cluster.lock("busy"):
            reply = api.send("POST", "/locks/busy/acquire", **api.session())
        assert "the lock 'busy' is held, by this session or by another" in reply.json["error"]["message"]

    def test_a_lock_passes_between_python_and_http_with_growing_tokens(self, api: Served) -> None:
        session, lock = api.session(), api.cluster.lock("orders/42")
        with lock as hold:
            assert api.send("POST", "/locks/orders%2F42/acquire", **session).failure == (409, "wait-timeout")
            waiting = api.begin("POST", "/locks/orders%2F42/acquire?wait=60", **session)
            wait_until(lambda: api.ok("GET", "/locks/orders%2F42")["waiters"], "the request waits")
        token = finish(waiting).json["token"]
        assert int(token) > hold.token
        assert lock.info().holder.label == "tester"
        with pytest.raises(tauraft.WaitTimeout):
            lock.acquire(timeout=0)
        release = ("POST", "/locks/orders%2F42/release", {"token": token})
        assert api.send(*release, **api.session()).failure == (409, "not-holder")
        api.ok(*release, **session)
        assert api.send("PUT", "/kv/fenced", {"value": "", "if_token": token}).failure == (409, "not-holder")

    def test_a_disconnect_cancels_the_waiting_lock_request(self, api: Served) -> None:
        lock = api.cluster.lock("left")
        with lock:
            with closing(api.begin("POST", "/locks/left/acquire?wait=300", **api.session())):
                wait_until(lambda: lock.info().waiters, "the request waits")
            wait_until(lambda: not lock.info().waiters, "the request is withdrawn")
        assert lock.info().holder is None

    def test_a_retry_at_another_server_keeps_its_grant_when_the_first_attempt_disconnects(self, api: Served) -> None:
        lock, request = api.cluster.lock("retried"), api.session() | {"idempotency_key": "one"}
        with serving(api.cluster) as other, lock as hold:
            first = other.begin("POST", "/locks/retried/acquire?wait=300", **request)
            wait_until(lambda: lock.info().waiters, "the request waits")
            retry = api.begin("POST", "/locks/retried/acquire?wait=60", **request)
            hold.release()
            token = finish(retry).json["token"]
            first.close()
        assert api.ok("GET", f"/locks/retried/tokens/{token}") == {"valid": True}
        assert lock.info().waiters == ()

    def test_two_tasks_of_one_session_take_turns_without_a_deadlock(self, api: Served) -> None:
        session = api.session()
        token = api.ok("POST", "/locks/shared/acquire", **session)["token"]
        second = api.begin("POST", "/locks/shared/acquire?wait=60", **session)
        wait_until(lambda: api.cluster.lock("shared").info().waiters, "the second task waits")
        api.ok("POST", "/locks/shared/release", {"token": token}, **session)
        assert int(finish(second).json["token"]) > int(token)

    def test_an_operator_breaks_a_lock(self, api: Served) -> None:
        token = api.ok("POST", "/locks/stuck/acquire", **api.session())["token"]
        assert api.ok("POST", "/locks/stuck/break", {"reason": "hangs"}, token=OPERATOR) == {"token": token}
        assert api.ok("GET", f"/locks/stuck/tokens/{token}") == {"valid": False}


class TestSessions:
    def test_a_closed_session_releases_its_locks_and_is_refused(self, api: Served) -> None:
        session = api.session()
        api.ok("POST", "/locks/closed/acquire", **session)
        assert api.ok("DELETE", "/session", **session) == {"was_open": True}
        wait_until(lambda: api.cluster.lock("closed").info().holder is None, "the lock is free")
        assert api.send("POST", "/session/keepalive", **session).failure == (410, "session-lost")
        assert api.ok("DELETE", "/session", **session) == {"was_open": False}

    def test_a_retried_open_returns_the_same_session(self, api: Served) -> None:
        first, retry, other = (api.ok("POST", "/sessions", idempotency_key=key * 20)["id"] for key in "aab")
        assert first == retry != other

    def test_programs_that_number_their_requests_do_not_share_a_session(self, api: Served) -> None:
        assert len({api.ok("POST", "/sessions", idempotency_key="request-1")["id"] for _ in range(2)}) == 2


def test_an_election_is_shared_with_python_and_can_be_watched(api: Served) -> None:
    session = api.session()
    with api.watch("/watch/elections/primary") as events:
        assert next(events)["data"] == {"leader": None}
        token = api.ok("POST", "/elections/primary/campaign", {"value": "db1"}, **session)["token"]
        elected = next(events)
    assert elected["data"]["leader"]["token"] == token
    api.ok("POST", "/elections/primary/proclaim", {"token": token, "value": "db2"}, **session)
    assert api.cluster.election("primary").leader().value == b"db2"
    api.ok("POST", "/elections/primary/resign", {"token": token}, **session)
    with api.watch("/watch/elections/primary", last_event_id=elected["id"]) as events:
        next(events)
        assert [next(events)["data"]["leader"]["value"], next(events)["data"]["leader"]] == ["db2", None]


class TestQueues:
    def test_queue_items_pass_between_python_and_http_in_both_directions(self, api: Served) -> None:
        queue, session = api.cluster.queue("mail"), api.session()
        api.ok("POST", "/queues/mail/items", {"body": "out", "headers": {"a": "b"}})
        with queue.claim() as claim:
            assert (claim.body, claim.headers) == (b"out", {"a": "b"})
        assert api.ok("POST", "/queues/mail/claim", **session) == {"claims": []}
        waiting = api.begin("POST", "/queues/mail/claim?wait=60", **session)
        queue.put(b"\xff")
        (claimed,) = finish(waiting).json["claims"]
        assert (claimed["body_base64"], claimed["attempts"]) == ("/w==", 1)
        api.ok("POST", f"/claims/{claimed['token']}/extend", {"seconds": 60})
        api.ok("POST", f"/claims/{claimed['token']}/ack")
        for action, body in (("ack", None), ("extend", {"seconds": 60})):
            assert api.send("POST", f"/claims/{claimed['token']}/{action}", body).failure == (409, "stale-claim")

    def test_a_snooze_is_not_an_attempt_but_a_nack_is(self, api: Served) -> None:
        session, attempts = api.session(), []
        api.ok("POST", "/queues/tries/items", {"body": ""})
        for action, body in (("snooze", {"delay": 0}), ("nack", {}), ("bury", {"reason": "no"})):
            (claim,) = api.ok("POST", "/queues/tries/claim?wait=60", **session)["claims"]
            attempts.append(claim["attempts"])
            api.ok("POST", f"/claims/{claim['token']}/{action}", body)
        assert attempts == [1, 1, 2]
        assert api.ok("GET", "/queues/tries")["dead"] == 1

    def test_one_item_is_shown_rescheduled_and_cancelled(self, api: Served) -> None:
        item = "/queues/later/items/a%2Fb"
        assert api.send("DELETE", item).failure == api.send("GET", item).failure == (404, "not-found")
        api.ok("POST", "/queues/later/items", {"body": "", "id": "a/b", "at": "2200-01-01T00:00:00+01:00"})
        assert api.ok("POST", f"{item}/reschedule") == {"previous_state": "delayed"}
        assert api.ok("DELETE", item) == {"previous_state": "ready"}
        assert api.ok("GET", item)["state"] == "cancelled"
        assert api.send("DELETE", item).failure == (409, "wrong-state")


class TestCounters:
    def test_a_counter_keeps_all_64_bits_and_refuses_to_overflow(self, api: Served) -> None:
        api.ok("PUT", "/counters/big", {"value": str((1 << 63) - 2)})
        assert api.ok("POST", "/counters/big/add") == api.ok("GET", "/counters/big") == {"value": str((1 << 63) - 1)}
        assert api.send("POST", "/counters/big/add").failure == (409, "overflow")

    def test_a_retried_request_takes_effect_once(self, api: Served) -> None:
        values = [api.ok("POST", "/counters/once/add", idempotency_key=key)["value"] for key in "xxy"]
        assert values == ["1", "1", "2"]
        assert api.send("POST", "/counters/once/add", {"n": 2}, idempotency_key="x").failure == (
            409,
            "request-id-reused",
        )


def test_a_cron_job_is_triggered(api: Served) -> None:
    assert api.send("POST", "/cron/nightly/trigger").failure == (404, "unknown-job")
    api.cluster.schedules.put("nightly", "0 3 1 1 *")
    run = api.ok("POST", "/cron/nightly/trigger")
    assert run["scheduled_at"] in [one["scheduled_at"] for one in api.ok("GET", "/cron/nightly/runs")["runs"]]
    assert api.ok("GET", "/cron/nightly")["spec"] == "0 3 1 1 *"


def test_a_read_is_fresh_even_if_it_repeats_a_request_id(api: Served) -> None:
    for ready in (0, 1):
        assert api.ok("GET", "/queues/fresh", idempotency_key="same")["ready"] == ready
        api.cluster.queue("fresh").put(b"")


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["asyncio", "trio"])
async def test_an_async_cluster_is_served_too(backend: str) -> None:
    async with tauraft.AsyncCluster("/raft/api", storage="memory", encryption_key=KEY.secret) as cluster:
        with serving(cluster) as api:
            await anyio.to_thread.run_sync(api.ok, "POST", "/counters/n/add")
        assert await cluster.counter("n").get() == 1
