from __future__ import annotations

from dataclasses import replace

import pytest

from tauraft.formation.decide import (
    Ask,
    ContactKnownMembers,
    DeferTo,
    DiscovererView,
    JoinCluster,
    Options,
    PeerView,
    Propose,
    SilentAddress,
    Situation,
    StartAlone,
    Step,
    Wait,
    WriteGenesis,
    decide,
    may_vote,
)
from tauraft.formation.genesis import Genesis, Voter
from tauraft.formation.messages import PeerReport, State

GENESIS = Genesis(b"0" * 16, "/raft/a", (Voter("m", 1),), "m")
LOCAL = (DiscovererView("local", 0.0),)
MDNS = (DiscovererView("local", 0.0), DiscovererView("mdns", 2.0))


def peer(
    name: str, age_s: float = 1.0, defers_to: str | None = "m", rounds: int = 2, silent_s: float = 0.0
) -> PeerView:
    return PeerView(name, PeerReport(name, 1, (), age_s, State.UNDECIDED, defers_to=defers_to), silent_s, rounds)


def member(name: str, cluster: bytes = b"c" * 16) -> PeerView:
    return PeerView(name, PeerReport(name, 1, (), 99.0, State.MEMBER, cluster))


def gone(names: str) -> list[PeerView]:
    return [peer(name, silent_s=9) for name in names]


TWO = (peer("y"), peer("z"))
LISTED = tuple(PeerView(name, was_met=False) for name in "abc")
UNTRIED = (SilentAddress("10.0.0.9:4001", is_awaited=True),)


def at(*peers: PeerView, age_s: float = 1.0, found_by: tuple[DiscovererView, ...] = LOCAL, **rest: object) -> Situation:
    options = Options(**{k: rest.pop(k) for k in ("expect", "force_bootstrap") if k in rest})  # type: ignore[arg-type]
    if options.expect is not None:
        peers = tuple(replace(one, report=one.report and replace(one.report, expect=options.expect)) for one in peers)
    return Situation("m", 1, age_s, options, peers=peers, discoverers=found_by, **rest)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        pytest.param(at(member("a"), genesis_on_disk=GENESIS), ContactKnownMembers, id="own disk wins over all"),
        pytest.param(at(member("a"), force_bootstrap=True), StartAlone, id="forced"),
        pytest.param(at(), StartAlone, id="alone with host-local discovery"),
        pytest.param(at(found_by=MDNS), Wait, id="a discoverer's minimum"),
        pytest.param(at(found_by=MDNS, age_s=2.0), StartAlone, id="minimum over"),
        pytest.param(at(found_by=(), age_s=9.9), Wait, id="no discoverer: the whole window"),
        pytest.param(at(peer("a"), member("z")), JoinCluster, id="a cluster wins over bootstrapping"),
        pytest.param(at(PeerView("z")), Ask, id="a known peer is asked first"),
        pytest.param(at(PeerView("z"), age_s=10.0), StartAlone, id="one that never answered is let go"),
        pytest.param(at(PeerView("z", is_awaited=True), age_s=10.0), Ask, id="one that is seen to run is waited for"),
        pytest.param(at(peer("z", defers_to=None)), Wait, id="no word, no genesis"),
        pytest.param(at(peer("z", defers_to=None), age_s=50.0), Wait, id="no word, no genesis, however late"),
        pytest.param(at(peer("z", rounds=1)), Wait, id="founders disagree on who is there"),
        pytest.param(at(peer("z"), peer("y")), WriteGenesis, id="all gave their word"),
        pytest.param(at(peer("a", defers_to=None)), DeferTo, id="somebody is lower"),
        pytest.param(at(peer("a", defers_to=None, silent_s=4.0)), StartAlone, id="the lower one is silent"),
        pytest.param(
            at(replace(peer("a", silent_s=4.0), is_awaited=True), age_s=10.0), Ask, id="silent, and seen to run"
        ),
        pytest.param(at(peer("a", age_s=1.0), age_s=9.5), WriteGenesis, id="the lower one is late"),
        pytest.param(at(peer("z", age_s=12.0, defers_to=None)), DeferTo, id="we are late"),
        pytest.param(at(peer("y", defers_to="z"), peer("z", defers_to=None)), DeferTo, id="another has more words"),
        pytest.param(
            at(peer("a", defers_to=None), age_s=9.5), Wait, id="two that would found: the late one may yet yield"
        ),
        pytest.param(
            at(peer("a", defers_to=None), age_s=10.0), DeferTo, id="two that would found, for ever: the lower"
        ),
        pytest.param(at(peer("z"), defers_to="z"), WriteGenesis, id="mutual: the lower takes its word back"),
        pytest.param(at(peer("a"), defers_to="a", age_s=9.5), DeferTo, id="mutual: the higher never does"),
        pytest.param(at(peer("z"), expect=3), Wait, id="expect: one missing"),
        pytest.param(at(peer("y"), peer("z"), expect=3), Propose, id="expect: all there"),
        pytest.param(at(peer("a"), peer("z"), expect=3), DeferTo, id="expect: a lower one proposes"),
        pytest.param(at(peer("x"), peer("y"), peer("z"), expect=3), Propose, id="expect: one more"),
        pytest.param(at(peer("y"), peer("z", silent_s=9), expect=3), Wait, id="expect: a majority is too few"),
        pytest.param(at(*TWO, *gone("ab"), expect=3), Propose, id="expect: too few missing for a rival"),
        pytest.param(at(*TWO, *gone("abc"), expect=3), Wait, id="expect: enough missing for a rival"),
        pytest.param(at(*TWO, *map(PeerView, "abc"), expect=3, age_s=99), Wait, id="expect: known by hearsay"),
        pytest.param(at(*TWO, *LISTED, expect=3), Wait, id="expect: many listed peers are silent"),
        pytest.param(at(*TWO, *LISTED, expect=3, age_s=10), Propose, id="expect: listed peers stayed silent"),
        pytest.param(at(*TWO, expect=3, silent_places=UNTRIED), Wait, id="expect: an address is untried"),
        pytest.param(at(*TWO, expect=3, found_by=MDNS), Propose, id="expect: no wait for discovery"),
        pytest.param(at(*TWO, expect=2, found_by=MDNS), Wait, id="expect: more nodes wait for discovery"),
        pytest.param(at(peer("y", silent_s=9), peer("z", silent_s=9), expect=3), Wait, id="expect: no majority"),
    ],
)
def test_decide_returns_the_expected_step_for_each_situation(situation: Situation, expected: type[Step]) -> None:
    step = decide(situation)
    assert type(step) is expected
    if not isinstance(step, ContactKnownMembers | StartAlone | WriteGenesis):
        assert " " in step.reason, "whoever waits for it reads this in the log"


def test_nodes_with_different_expect_values_wait_and_report_the_mismatch() -> None:
    other = PeerView("a", PeerReport("a", 1, (), 1.0, State.UNDECIDED, expect=2))
    step = decide(replace(at(expect=3), peers=(other,)))
    assert isinstance(step, Wait) and "expect=3, but a has expect=2" in step.reason


@pytest.mark.parametrize("lower", [None, 1])
def test_a_silent_node_that_could_form_a_cluster_alone_is_not_left_out(lower: int | None) -> None:
    situation = at(*TWO, expect=3)
    other = PeerView("a", PeerReport("a", 1, (), 1.0, State.UNDECIDED, expect=lower), since_answer_s=9)
    step = decide(replace(situation, peers=(other, *situation.peers)))
    assert isinstance(step, Wait) and "the nodes a were running" in step.reason


def test_a_ballot_lists_the_known_nodes_only_if_they_are_more_than_expected() -> None:
    exact, more = decide(at(*TWO, expect=3)), decide(at(*TWO, *gone("a"), expect=3))
    assert isinstance(exact, Propose) and (exact.acceptors, exact.known) == (("m", "y", "z"), ())
    assert isinstance(more, Propose) and (more.acceptors, more.known) == (("m", "y", "z"), ("a", "m", "y", "z"))


@pytest.mark.parametrize(
    ("situation", "known", "agrees"),
    [
        pytest.param(at(*TWO, expect=3), "", True, id="the expected nodes"),
        pytest.param(at(*TWO, expect=2), "", False, id="another expect"),
        pytest.param(at(*TWO, peer("a"), expect=3), "amyz", True, id="the proposer knows all"),
        pytest.param(at(*TWO, peer("a"), expect=3), "bmyz", False, id="the proposer misses one"),
        pytest.param(at(*TWO, peer("a"), expect=3), "", False, id="an older proposer and more nodes"),
        pytest.param(at(*TWO, expect=3, silent_places=UNTRIED), "", False, id="an address is untried"),
        pytest.param(at(PeerView("a", is_awaited=True), expect=3), "", False, id="a peer is untried"),
        pytest.param(at(member("a"), expect=3), "", False, id="has met a member"),
        pytest.param(at(expect=3, genesis_on_disk=GENESIS), "", False, id="is a member"),
        pytest.param(replace(at(), options=Options(expect=3, must_join=True)), "", False, id="has a join token"),
    ],
)
def test_a_node_votes_only_if_it_knows_of_no_rival(situation: Situation, known: str, agrees: bool) -> None:
    assert may_vote(situation, 3, tuple(known)) is agrees


@pytest.mark.parametrize(
    ("situation", "advice"),
    [
        (at(member("a")), "run `tauraft recover`"),
        (at(replace(member("a"), since_answer_s=9)), "stop all waiting nodes"),
        (at(*TWO, *gone("abc"), expect=3), "stop all waiting nodes"),
        (at(expect=3, uses_dns=True), "publishNotReadyAddresses"),
    ],
)
def test_a_wait_that_may_not_end_by_itself_names_the_remedy(situation: Situation, advice: str) -> None:
    step = decide(situation)
    assert isinstance(step, Wait | JoinCluster) and advice in step.reason


def test_a_node_with_a_backup_url_does_not_vote_beside_a_node_without_one() -> None:
    situation = at(peer("a"), expect=2)
    assert may_vote(situation, 2, ())
    with_url = replace(situation, has_backup_url=True)
    step = decide(with_url)
    assert not may_vote(with_url, 2, ())
    assert isinstance(step, Wait) and "backup_url is set on this node, but not on a" in step.reason


def told(situation: Situation, *, listed: int = 1, searches_network: bool = False) -> Situation:
    options = replace(situation.options, may_be_alone=False, searches_network=searches_network)
    return replace(situation, options=options, listed=listed, age_s=99.0)


@pytest.mark.parametrize(
    ("situation", "advice"),
    [
        (told(at(), listed=2), "1 of 2 expected nodes"),
        (told(at(peer("z", 99)), listed=4), "start one of them with expect=1"),
        (told(at(peer("z", 99)), searches_network=True), "2 of 3 expected nodes"),
        (told(at(peer("z", 99), expect=2), listed=5), "a majority of the 5 nodes in peers="),
        (at(expect=1, found_by=MDNS), "waiting for discovery"),
    ],
)
def test_a_node_that_was_told_of_other_hosts_waits_for_them(situation: Situation, advice: str) -> None:
    step = decide(situation)
    assert isinstance(step, Wait) and advice in step.reason


def expecting(number: int) -> PeerView:
    return PeerView("z", PeerReport("z", 1, (), 99.0, State.UNDECIDED, defers_to="m", expect=number), 0.0, 2)


@pytest.mark.parametrize(
    ("situation", "expected"),
    [
        (told(at()), StartAlone),
        (told(at(peer("z", 99)), listed=3), WriteGenesis),
        (told(at(expecting(2)), searches_network=True), WriteGenesis),
        (told(at(expecting(1)), listed=5), WriteGenesis),
        (told(at(member("z")), listed=5), JoinCluster),
        (replace(at(age_s=99), listed=5), StartAlone),
        (at(expect=1, found_by=MDNS, age_s=2.1), Propose),
    ],
)
def test_a_node_goes_on_with_a_majority_or_with_the_number_that_a_user_chose(
    situation: Situation, expected: type[Step]
) -> None:
    assert isinstance(decide(situation), expected)
