"""A scripted operator who follows the product never causes a loss of quorum, and the checker notices one who does not."""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random

import pytest
import trio

from tauraft.core import Member, Membership
from tauraft.errors import Refused
from tauraft.simulator.world import SeedFailed, SimulatedNode
from tests.simulator.chaos.checkers.quorum import (
    SLOW_STALL_S,
    STALL_S,
    Action,
    Arrangement,
    Effect,
    Fault,
    HarmfulAdvice,
    QuorumChecker,
    QuorumLost,
    has_quorum,
)
from tests.simulator.chaos.hosts import Site
from tests.simulator.chaos.operations import employ, play, run_site
from tests.simulator.chaos.scripted_operator import Lapse, Operator

pytestmark = pytest.mark.untimed

STEPS = ("stop of a voter", "stop of a voter of a degraded cluster", "stop refused", "ready", "doctor")


@pytest.mark.slow
def test_a_few_seeds_of_operations_keep_the_quorum() -> None:
    counts = sum((play(seed).counts for seed in range(3)), Counter[str]())
    assert any(event.startswith(("stop of", "removal of")) for event in counts), counts


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", [100, 150])
def test_fifty_seeds_of_operations_keep_the_quorum_and_contain_every_step(first: int) -> None:
    counts = sum((play(seed).counts for seed in range(first, first + 50)), Counter[str]())
    for event in (*STEPS, "removal of a voter of a degraded cluster", "removal refused: quorum-at-risk", "new host"):
        assert counts[event] >= 5, counts


def while_a_follower_is_down(task: Callable[[Operator, SimulatedNode], Awaitable[object]], *lapses: Lapse) -> Site:
    """Let an operator do ``task`` to one follower of three voters, just after the other has crashed."""

    async def script(site: Site) -> None:
        dead, other = [node for node in site.hosts if node is not site.world.leader]
        await site.hold_down(dead, "fault")
        with site.fault("crash", Effect.DOWN, dead):
            await employ(site, 0, Random(0), lapses, lambda operator: task(operator, other))

    return run_site(0, script)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("task", "lapse", "refusal"),
    [
        (Operator.restart, "skips can_stop", "stop refused"),
        (Operator.remove, "forces", "removal refused: quorum-at-risk"),
    ],
)
def test_the_checker_blames_an_operator_who_bypasses_a_refusal(
    task: Callable[[Operator, SimulatedNode], Awaitable[object]], lapse: Lapse, refusal: str
) -> None:
    assert while_a_follower_is_down(task).counts[refusal]
    with pytest.raises(SeedFailed, match=r"QuorumLost.*leaves no quorum"):
        while_a_follower_is_down(task, lapse)


@pytest.mark.slow
def test_the_checker_blames_an_operator_who_leaves_the_quorum_to_a_very_slow_voter() -> None:
    """All voters run and are connected, so only the rule about stalls can notice this."""

    async def script(site: Site) -> None:
        slow, other = [node for node in site.hosts if node is not site.world.leader]
        slow.slow_disk(lambda: 20)
        with site.fault("slow disk", Effect.SLOW, slow):
            await trio.sleep(1)
            site.stops(Action("stop", other.peer_id, trio.current_time()), "operator")
            await trio.sleep(1.5)
            await site.hold_down(other, "operator")
            await trio.sleep(SLOW_STALL_S + 1)

    with pytest.raises(SeedFailed, match="nothing has been committed"):
        run_site(0, script)


# The checker by itself.

THREE = Membership(frozenset(Member(name, 1) for name in "abc"))
ALL_RUN, A_STOPPED = Arrangement(THREE, frozenset()), Arrangement(THREE, frozenset("a"))
STOP = Action("stop", "a", asked_s=10)


@pytest.mark.parametrize(
    ("faults", "expected"),
    [
        ([(Effect.DOWN, "a"), (Effect.SLOW, "b"), (Effect.CANNOT_LEAD, "c")], True),
        ([(Effect.DOWN, "b")], False),
        ([(Effect.CUT, "bc")], False),
        ([(Effect.CANNOT_LEAD, "b"), (Effect.CANNOT_LEAD, "c")], False),
    ],
)
def test_a_quorum_needs_a_possible_leader_that_reaches_a_majority(
    faults: list[tuple[Effect, str]], expected: bool
) -> None:
    assert has_quorum(A_STOPPED, [Fault("", effect, tuple(hosts), 0) for effect, hosts in faults]) is expected


def test_only_a_fault_that_was_evident_at_the_request_and_still_lasts_counts_against_the_operator() -> None:
    checker = QuorumChecker()
    checker.faults += [Fault("later", Effect.DOWN, ("b",), 10.5, 10.5), Fault("ended", Effect.DOWN, ("c",), 5, 5, 10.5)]
    checker.took_effect(STOP, ALL_RUN, A_STOPPED, 11)
    checker.faults.append(Fault("earlier", Effect.DOWN, ("b",), 10, 10))
    with pytest.raises(QuorumLost, match="earlier of b"):
        checker.took_effect(STOP, ALL_RUN, A_STOPPED, 11)


@pytest.mark.parametrize("has_later_fault", [False, True])
def test_a_stall_that_begins_with_an_action_is_blamed_on_it_unless_a_fault_strikes(has_later_fault: bool) -> None:
    checker = QuorumChecker()
    checker.observe(7, 10.5)
    checker.took_effect(STOP, ALL_RUN, A_STOPPED, 11)
    checker.observe(7, 11 + STALL_S - 0.1)
    if has_later_fault:
        checker.faults.append(Fault("crash", Effect.DOWN, ("b",), 12, 12))
        checker.observe(7, 11 + STALL_S)
        assert not checker.is_watching
    else:
        with pytest.raises(QuorumLost, match="nothing has been committed"):
            checker.observe(7, 11 + STALL_S)


def test_the_advice_to_remove_a_member_that_has_been_alive_is_harmful() -> None:
    QuorumChecker().removal_advised("a", asked_s=50, last_down_s=50)
    with pytest.raises(HarmfulAdvice):
        QuorumChecker().removal_advised("a", asked_s=50, last_down_s=20)


def test_a_learner_that_may_be_stopped_is_not_made_a_voter() -> None:
    """A learner that knows no leader permits its own stop, so only the learner can record the reservation."""

    async def script(site: Site) -> None:
        world, voters = site.world, [node.peer_id for node in site.hosts]
        learner = site.add_host(is_far=False)

        def is_ready() -> bool:
            return learner.replica is not None and learner.replica.health.own().is_ready

        await world.wait_until(is_ready)
        world.network.partition([learner.peer_id], voters)
        await learner.kill()
        learner.start()
        await world.wait_until(lambda: learner.replica is not None)
        verdict = await learner.administration.call("can_stop", {"reserve": True})
        assert verdict["can_stop"] and learner.replica.roster.leader is None
        world.network.heal()
        await world.wait_until(is_ready)
        await trio.sleep(3)  # the leader learns that the learner is healthy again
        with pytest.raises(Refused, match="is about to be stopped"):
            await world.leader.administration.call("add_voter", {"peer_id": learner.peer_id})

    run_site(0, script)
