"""Tests the findings that `tauraft doctor` derives from the facts that members report."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import pytest
import trio

from tauraft.facade.doctor.findings import examination
from tauraft.node.facts import probe_disk
from tauraft.server.replica.diagnostics.rival_clusters import Rivals
from tauraft.server.replica.health.states import SHORTAGE
from tests.server.replica.cluster import ManualClock
from tests.shortages import without_descriptors

S = 1_000_000_000


def member(name: str, **facts: Any) -> dict[str, Any]:
    """Return the report of one member of a healthy three-member cluster, with ``facts`` overriding the defaults."""
    others = [one for one in "abc" if one != name]
    return {
        "peer_id": name, "name": name, "is_voter": True, "addresses": [f"/ip4/10.0.0.{ord(name)}/tcp/4001"],
        "asked_ns": 100 * S, "wall_ns": 100 * S, "answered_ns": 101 * S,
        "leader": "a", "connected": others, "out_of_reach": [], "warnings": [],
        "release": "1.0", "python": "3.11.2", "sync_ms": 1.0, "free_bytes": 1 << 40, "descriptors": 1 << 16, "is_open": False,
    } | facts  # fmt: skip


def silent(name: str) -> dict[str, Any]:
    return {
        "peer_id": name, "name": name, "is_voter": True, "addresses": [], "asked_ns": 0, "answered_ns": 0,
        "error": "no answer within 5 s",
    }  # fmt: skip


def test_a_split_brain_is_urgent_even_if_only_one_member_has_seen_it() -> None:
    warning = Rivals(b"own", lambda: 0).note(b"other", ())
    found = examination([member("a"), member("b", warnings=["something else", warning]), member("c")])
    assert [(one.is_urgent, one.text) for one in found.findings] == [
        (True, f"b: {warning}"),
        (False, "b: something else"),
    ]


def test_a_healthy_cluster_has_no_findings() -> None:
    found = examination([member("a"), member("b"), member("c")])
    assert not found.findings
    assert [one.clock_off_s for one in found.members] == [0, 0, 0]


@pytest.mark.parametrize(
    ("told", "said", "is_urgent"),
    [
        ([member("a"), member("b"), silent("c")], "the cluster stops if one more voter fails: 2 of 3 voters answer", True),
        ([member("a"), member("b"), silent("c")], "c does not answer: no answer within 5 s", True),
        ([member("a", leader=None), silent("b"), silent("c")], "there is no leader, so nothing can be written: 1 of 3 voters answer", True),
        ([member("a"), member("b", connected=["a"]), member("c")], "b and c are not connected", True),
        (
            [member("a"), member("b", out_of_reach=["/ip4/10.0.0.99/tcp/4001"]), member("c")],
            "b cannot connect to c, although the reverse direction works",
            False,
        ),
        ([member("a"), member("b", wall_ns=104 * S), member("c")], "the clock of b is 3.0 s ahead of the others", False),
        ([member("a"), member("b", wall_ns=98 * S), member("c")], "the clock of b is 2.0 s behind the others", False),
        ([member("a"), member("b", sync_ms=40.0), member("c")], "the disk of b needs 40 ms to make a write durable", False),
        ([member("a"), member("b", free_bytes=5 << 20), member("c")], "the disk of b has 5 MiB left", True),
        ([member("a"), member("b", descriptors=256), member("c")], "b may open only 256 files and connections", False),
        (
            [member("a", peers=3_002), member("b", peers=1_500), member("c")],
            "3,000 clients connect over the network, and above 1,000 a failover may end healthy sessions",
            False,
        ),
        (
            [member("a", peers=902), member("b", peers=450, descriptors=1_024), member("c")],
            "b may open only 1024 files and connections, but the leader has to serve 900 clients",
            False,
        ),
        ([member("a"), member("b", stop_reserved_s=9.0), member("c")], "b is about to be stopped: it was reserved with `tauraft can-stop --reserve`", False),
        ([member("a", is_open=True), member("b"), member("c")], "a has no key, so anyone who can reach it may write and join the cluster", True),
        ([member("a", release="1.1"), member("b"), member("c")], "the members run different releases: 1.0 on b, c; 1.1 on a", False),
        ([member("a", release="0.10.0"), member("b", release="0.9.0"), member("c")], "the members run different releases: 0.9.0 on b; 0.10.0 on a; 1.0 on c", False),
        ([member("a", warnings=["x"]), member("b", warnings=["x"]), member("c")], "a, b: x", False),
        ([member(name, warnings=["x"]) for name in "abc"], "x", False),
    ],
)  # fmt: skip
def test_each_problem_gives_its_finding_and_urgency(told: list[dict[str, Any]], said: str, is_urgent: bool) -> None:
    found = [one for one in examination(told).findings if one.text == said]
    assert [one.is_urgent for one in found] == [is_urgent]


def test_urgent_findings_come_first() -> None:
    told = [member("a", descriptors=256), member("b", free_bytes=0), member("c")]
    assert [one.is_urgent for one in examination(told).findings] == [True, False]


def health(state: str, *, works: bool = False, **facts: Any) -> dict[str, Any]:
    return {
        "state": state, "description": f"is {state}", "counts_for_quorum": works, "is_ready": works,
        "is_progressing": state != "unreachable", "since_s": 600.0, "is_from_leader": True,
    } | facts  # fmt: skip


def advice_about(third: dict[str, Any], **of_others: Any) -> tuple[str, str]:
    """Return the action that is advised for the member c, and the text of all advice."""
    findings = examination([member("a", **of_others), member("b", **of_others), third]).findings
    (action,) = [one.action for one in findings if one.peer_id == "c"]
    return action, " ".join(one.advice for one in findings)


def test_removal_is_advised_only_for_a_member_that_has_been_gone_for_a_while() -> None:
    assert advice_about(silent("c") | {"health": health("unreachable")}, connected=["a", "b"])[0] == "remove-member"
    restarting = silent("c") | {"health": health("unreachable", since_s=5.0)}
    assert advice_about(restarting, connected=["a", "b"])[0] == "start"


@pytest.mark.parametrize(
    ("third", "of_others", "action"),
    [
        ({"health": health("healthy", works=True)}, {}, "wait"),
        ({"health": health("slow", works=True)}, {}, "wait"),
        ({"health": health("slow")}, {}, "wait"),
        ({"health": health("catching-up")}, {}, "wait"),
        ({"health": health("disk-full")}, {}, "free-space"),
        ({"health": health("missing-plugin", works=True)}, {}, ""),
        pytest.param({}, {}, "start", id="connected, examined by an earlier release"),
        pytest.param({"health": health("unreachable")}, {}, "start", id="connected but frozen"),
        pytest.param({"health": health("unreachable")}, {"connected": ["a", "b"], "leader": None}, "start", id="no leader"),
        pytest.param({"health": health("unreachable", is_from_leader=False)}, {"connected": ["a", "b"]}, "start", id="cut off"),
        pytest.param({"health": health("unreachable"), "is_elsewhere": True}, {"connected": ["a", "b"]}, "", id="restored"),
    ],
)  # fmt: skip
def test_removal_is_not_advised_for_a_silent_member_that_may_be_alive(
    third: dict[str, Any], of_others: dict[str, Any], action: str
) -> None:
    advised, text = advice_about(silent("c") | third, **of_others)
    assert advised == action and "remove-member" not in text


def test_a_voter_with_a_full_disk_does_not_count_towards_failure_tolerance() -> None:
    first, *_ = examination([member("a"), member("b"), member("c", health=health("disk-full"))]).findings
    assert first.text == "the cluster stops if one more voter fails: 2 of 3 voters keep up with the writes"


def test_recovery_is_not_mentioned_while_a_majority_answers() -> None:
    findings = examination([member("a", leader=None), member("b", leader=None), silent("c")]).findings
    assert "there is no leader" in findings[0].text and not any("recover" in one.advice for one in findings)


@pytest.mark.parametrize(("others", "action"), [("healthy", "transfer-leadership"), ("slow", "wait")])
def test_a_slow_leader_is_advised_to_hand_over_only_to_a_healthy_voter(others: str, action: str) -> None:
    slow = member("c", leader="c", health=health("slow", works=True))
    assert advice_about(slow, leader="c", health=health(others, works=True))[0] == action


def test_the_wrong_clock_is_blamed_even_if_it_is_that_of_the_examining_node() -> None:
    told = [member("a"), member("b", wall_ns=90 * S), member("c", wall_ns=90 * S)]
    assert [one.text for one in examination(told).findings] == ["the clock of a is 10.0 s ahead of the others"]


def test_a_failed_disk_probe_is_a_finding() -> None:
    told = [member("a"), member("b"), member("c", disk_problem="refused a test write")]
    assert [one.text for one in examination(told).findings] == ["the disk of c refused a test write"]


def test_a_member_that_stores_nothing_for_lack_of_descriptors_gets_no_advice_about_its_disk() -> None:
    action, advice = advice_about(member("c", health=health("disk-full", description=SHORTAGE.describe())))
    assert not action and "ulimit -n" in advice and "disk" not in advice


def test_probes_that_lacked_descriptors_blame_the_process_instead_of_its_disk_or_network(tmp_path: Path) -> None:
    async def probe() -> dict[str, Any]:
        await probe_disk(str(tmp_path), ManualClock(), trio.CapacityLimiter(1))  # this does the late imports
        with without_descriptors():
            return await probe_disk(str(tmp_path), ManualClock(), trio.CapacityLimiter(1))

    short = member("c", out_of_reach=member("a")["addresses"], **trio.run(probe) | {"free_bytes": 1 << 40})
    [finding] = examination([member("a"), member("b"), short]).findings
    assert finding.is_urgent and f"process {os.getpid()} of c lacks file descriptors" in finding.text


def warns(text: str, topic: str) -> dict[str, Any]:
    return {"warnings": [text], "topics": {text: topic}}


def used(percent: int) -> dict[str, Any]:
    quota = {"used_bytes": percent, "quota_bytes": 100, "capacity_bytes": None, "was_chosen": True}
    return warns(f"the state uses {percent} % of its quota", "quota") | {"quota": quota}


FULL = {"health": health("disk-full"), "free_bytes": 0, "disk_problem": "cannot be written", "is_voter": False}
SHORT = FULL | {"health": health("disk-full", description=SHORTAGE.describe()), "pid_in_shortage": 7}
LACKS = warns("c lacks acme", "missing-plugin c")


@pytest.mark.parametrize(
    ("told", "said"),
    [
        ([member("a"), member("b", connected=["a"]), member("c", connected=["a"])], "b and c are not connected"),
        ([member(name, leader=None, **warns("waiting", "no-leader")) for name in "abc"], "there is no leader"),
        ([member("a"), member("b"), member("c", leader=None, **warns("waiting", "no-leader"))], "c: waiting"),
        ([member("a"), member("b"), member("c", **FULL, **warns("no space", "disk-full c"))], "c is disk-full"),
        ([member("a"), member("b"), member("c", **SHORT)], "process 7 of c lacks"),
        ([member("a", **LACKS), member("b", **LACKS), member("c", health=health("missing-plugin", works=True), **LACKS)], "c lacks acme"),
        ([member("a", **used(86)), member("b", **used(85)), member("c", **used(85))], "the state uses 86 %"),
        ([member(name, **used(100)) for name in "abc"], "the state has almost used up"),
        ([member("a", warnings=["x"]), member("b", warnings=["x (last seen 2 min ago)"]), member("c")], "a, b: x"),
    ],
)  # fmt: skip
def test_one_problem_makes_one_finding(told: list[dict[str, Any]], said: str) -> None:
    [finding] = examination(told).findings
    assert finding.text.startswith(said)


def test_different_recursion_limits_are_reported() -> None:
    told = [member("a", recursion_limit=1_000), member("b", recursion_limit=3_000), member("c")]
    (finding,) = examination(told).findings
    assert finding.text.endswith("1000 on a, 3000 on b")


UNEXAMINED = silent("c") | {"addresses": member("c")["addresses"], "health": health("healthy", works=True)}


def test_a_running_member_that_the_examining_one_cannot_reach_is_a_problem_of_their_connection() -> None:
    (finding,) = examination([member("a"), member("b", connected=["a"]), UNEXAMINED]).findings
    assert finding.text.startswith("c is running, but b cannot connect to it")
    assert (finding.is_urgent, finding.action) == (False, "wait") and "load" not in finding.advice


def test_the_network_is_not_blamed_for_a_connected_member_that_could_not_be_examined() -> None:
    assert advice_about(UNEXAMINED) == ("wait", "leave it running, and check its log and load")


@pytest.mark.parametrize(
    ("second", "third"),
    [
        (member("b", connected=["a"]), UNEXAMINED),
        (member("b", connected=["a"]), member("c", connected=["a"])),
        (member("b", out_of_reach=UNEXAMINED["addresses"]), member("c")),
        (member("b"), member("c", health=health("unreachable"))),
        (member("b"), UNEXAMINED | {"health": health("unreachable")}),
    ],
)
def test_the_advice_for_a_missing_connection_names_the_port(second: dict[str, Any], third: dict[str, Any]) -> None:
    findings = examination([member("a"), second, third]).findings
    assert any("firewalls" in one.advice and "c at 10.0.0.99:4001" in one.advice for one in findings)
