"""Operators list and end sessions, and the sessions of HTTP callers are shown under their labels."""

from __future__ import annotations

from tauraft.protocol.operators import ListSessions
from tests.http.api.served import OPERATOR, Served, finish, new_cluster, serving
from tests.polling import wait_until


def test_an_operator_sees_the_label_and_the_token_name_of_a_session(api: Served) -> None:
    opened = api.ok("POST", "/sessions", {"ttl": 600, "label": "worker-7"})
    api.ok("POST", "/locks/labelled/acquire", tauraft_session=opened["session"])
    [listed] = api.ok("GET", f"/sessions?limit=1&cursor={int(opened['id']) - 1}", token=OPERATOR)["sessions"]
    holder = api.ok("GET", "/locks/labelled")["holder"]
    assert listed["id"] == holder["session"] == opened["id"]
    assert (listed["label"], listed["peer_id"]) == (holder["label"], holder["peer_id"]) == ("worker-7", "http:tester")


def test_an_ended_session_stops_waiting_but_keeps_its_lock_until_it_is_closed(api: Served) -> None:
    opened, lock = api.ok("POST", "/sessions", {"ttl": 600}), api.cluster.lock("ended")
    session = {"tauraft_session": opened["session"]}
    api.ok("POST", "/locks/ended/acquire", **session)
    waiting = api.begin("POST", "/locks/ended/acquire?wait=60", **session)
    wait_until(lambda: lock.info().waiters, "the request waits")
    assert api.ok("DELETE", f"/sessions/{opened['id']}", token=OPERATOR)["is_revoked"]
    assert finish(waiting).failure == api.send("POST", "/session/keepalive", **session).failure == (410, "session-lost")
    assert lock.locked()
    api.ok("DELETE", "/session", **session)
    assert not lock.locked()
    assert api.send("DELETE", f"/sessions/{opened['id']}", token=OPERATOR).failure == (404, "not-found")


def test_a_client_token_can_neither_list_nor_end_sessions(api: Served) -> None:
    assert api.send("GET", "/sessions").failure == api.send("DELETE", "/sessions/1").failure == (403, "not-authorized")


def test_a_process_whose_session_is_ended_loses_its_lock_at_once_and_opens_a_new_session() -> None:
    with new_cluster("/raft/ended") as cluster, serving(cluster) as api:
        hold, session_id = cluster.lock("held").acquire(), cluster.session.id
        api.send("DELETE", f"/sessions/{session_id}", token=OPERATOR)
        wait_until(hold.lost.is_set, "the holder is notified")
        wait_until(lambda: cluster.session.id not in (0, None, session_id), "the process has a new session")
        assert [one.is_revoked for one in cluster.query(ListSessions(0, 10)).sessions] == [True, False]
        assert cluster.lock("held").locked()
