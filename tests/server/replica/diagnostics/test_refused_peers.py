"""Tests how the status reports peers that were refused for having a different cluster key."""

from __future__ import annotations

from tauraft.server.replica.diagnostics.refused_peers import KEPT_S, MOST, Refusals


def test_a_refusal_shows_its_age_and_expires() -> None:
    now_s = 0
    refusals = Refusals(lambda: now_s * 10**9)
    refusals.note("peer", "another key", lambda peer_id: False)
    assert refusals.texts(with_age=True) == ["another key"]
    now_s = 8 * 60 + 5
    assert refusals.texts(with_age=True) == ["another key (last seen 8 min ago)"]
    assert refusals.texts() == ["another key"]
    now_s = KEPT_S + 1
    assert refusals.texts() == []


def test_refusals_of_non_members_do_not_evict_those_of_members() -> None:
    refusals = Refusals(lambda: 0)
    for peer_id in ("member", *map(str, range(2 * MOST))):
        refusals.note(peer_id, peer_id, lambda peer_id: peer_id == "member")
    assert refusals.texts()[0] == "member" and len(refusals.texts()) == MOST
