"""A lock or an election that nobody can have for a while says so, and an operator can end the delay."""

from __future__ import annotations

from tests.http.api.served import OPERATOR, Served


def test_a_delayed_lock_is_shown_and_freed_by_a_break(api: Served) -> None:
    gone = api.session()
    token = api.ok("POST", "/locks/delayed/acquire", {"lock_delay": 600}, **gone)["token"]
    api.ok("DELETE", "/session", **gone)
    shown = api.ok("GET", "/locks/delayed")
    assert (shown["holder"], "lock_delay" in shown["reason"]) == (None, True)
    assert (bool(shown["delayed_until"]), shown["lost_by"]["label"]) == (True, "tester")
    assert api.ok("POST", "/locks/delayed/break", {"reason": "it is gone"}, token=OPERATOR) == {"token": token}
    api.ok("POST", "/locks/delayed/acquire", **api.session())


def test_a_delayed_election_is_shown_and_an_operator_can_end_the_delay(api: Served) -> None:
    election = api.cluster.election("delayed", min_tenure=600)
    election.campaign()
    election.resign()
    assert election.info().delayed_until is not None
    assert api.ok("GET", "/elections/delayed")["delayed_until"]
    assert api.send("POST", "/elections/delayed/end-delay").failure == (403, "not-authorized")
    assert api.ok("POST", "/elections/delayed/end-delay", token=OPERATOR) == {"was_delayed": True}
    api.ok("POST", "/elections/delayed/campaign", **api.session())
    assert api.ok("POST", "/elections/delayed/end-delay", token=OPERATOR) == {"was_delayed": False}
    assert election.leader() is not None
