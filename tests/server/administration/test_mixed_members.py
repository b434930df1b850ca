"""`status` and `doctor` report members that run different code from the rest of the cluster."""

from __future__ import annotations

import pytest

from tauraft.facade.doctor.findings import examination
from tauraft.server.administration import report
from tauraft.simulator.world import World
from tests.server.replica.biased_plugin import Write, is_suspended_everywhere, start_biased
from tests.server.replica.tally_versions import NAME, Picky, Tally, Wise


@pytest.mark.parametrize(
    ("last", "expected"), [((Tally,), "it is missing on {last};"), ((Tally, Picky), "its tables or commands differ")]
)
@pytest.mark.simulation(seed=1)
async def test_status_says_what_holds_up_a_rolling_plugin_upgrade(
    world: World, last: tuple[type, ...], expected: str
) -> None:
    for node, plugins in zip(world.nodes, [(Tally, Wise), (Tally, Wise), last], strict=True):
        node.plugins = plugins
    world.start_all()
    replica = (await world.wait_for_leader()).replica
    assert replica is not None
    system = replica.machine.system
    await world.wait_until(lambda: len(system.replicas) == 3 and NAME in system.manifest)
    assert world.nodes[2].replica is not None
    name = replica.roster.name_of(world.nodes[2].replica.roster.me)
    (warning,) = [text for text in report.warnings(replica) if NAME in text]
    assert f"version 2 is not active, and version 1 stays in use: {expected.format(last=name)}" in warning


@pytest.mark.simulation(seed=3)
@pytest.mark.usefixtures("before_effects")
async def test_doctor_points_to_different_python_versions_only_when_a_plugin_has_diverged(world: World) -> None:
    start_biased(world, (1, 2, 3))
    leader = await world.wait_for_leader()

    async def about_python(*versions: str) -> list[str]:
        told = await leader.administration.call("examine_all", {})
        facts = [
            {"connected": [], "out_of_reach": [], **one, "python": version}
            for one, version in zip(told, versions, strict=True)
        ]
        return [finding.text for finding in examination(facts).findings if "Python" in finding.text]

    async with world.client() as client:
        await client.opened()
        assert not await about_python("3.11.7", "3.12.1", "3.12.1")
        await client.submit(Write(5))
        await is_suspended_everywhere(world)
    assert not await about_python("3.12.1", "3.12.1", "3.12.1")
    (text,) = await about_python("3.11.7", "3.12.1", "3.12.1")
    assert "test.biased" in text and "3.11.7 on " in text and "3.12.1 on " in text
