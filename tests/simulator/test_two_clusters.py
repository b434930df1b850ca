"""Tests what happens when two clusters of the same namespace meet (docs/internals/forming.md). Covers: SAFETY 9."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

import pytest
import trio

from tauraft.errors import TauraftError
from tauraft_primitives.cron.messages import Declare, GetJob
from tauraft_primitives.cron.specs import read_spec
from tests.simulator.two_clusters import House, Town, met, play


@pytest.mark.parametrize("seed", range(3))
def test_of_two_that_nobody_has_written_to_one_joins_the_other(seed: int) -> None:
    async def story(town: Town) -> None:
        await town.formed_apart(["n0", "n1", "n2"], ["n3", "n4"])
        stays = min(one for one in town.clusters() if one)
        town.network.heal()
        await town.until(lambda: town.clusters() == {stays})

    play(seed, 5, story)


def test_a_program_notices_nothing_of_it_and_its_declarations_come_along() -> None:
    """A client declares a cron job in a cluster without data, and then writes while its node joins the other
    cluster.
    """

    async def story(town: Town) -> None:
        await town.formed_apart(["n0"], ["n1"])
        moving = max(town.houses.values(), key=lambda house: house.cluster_id or b"")
        (staying,) = (house for house in town.houses.values() if house is not moving)
        await moving.submit(Declare("nightly", read_spec("0 3 * * *", "UTC")))
        before = moving.session
        town.network.heal()
        await town.until(lambda: moving.cluster_id != staying.cluster_id and moving.namespace.replica is None)  # type: ignore[union-attr]
        await moving.write("while it moves")
        assert moving.acknowledged and moving.session is before
        assert await staying.has("while it moves")
        await town.until(lambda: len(town.clusters()) == 1)
        assert await staying.ask(GetJob("nightly")) is not None

    play(1, 2, story)


@pytest.mark.parametrize("seed", range(3))
def test_a_member_that_was_away_follows_the_others(seed: int) -> None:
    """The member restarts with the old cluster's data, but that cluster no longer has enough members for a majority."""

    async def story(town: Town) -> None:
        await town.formed_apart(["n0", "n1", "n2"], ["n3"])
        await town.until(lambda: len(town.houses["n0"].voters) == 3)
        await town.houses["n3"].write("key")
        away = town.houses[town.random.choice(["n0", "n1", "n2"])]
        await away.kill()
        town.network.heal()
        stays = town.houses["n3"].cluster_id
        await town.until(lambda: {house.cluster_id for house in town.houses.values() if house is not away} == {stays})
        away.start()
        await town.until(lambda: town.clusters() == {stays})

    play(seed, 4, story)


@pytest.mark.middle
@pytest.mark.parametrize("seed", range(40))
def test_no_acknowledged_write_is_lost_when_two_clusters_meet(seed: int) -> None:
    play(seed, 2 + seed % 4, met)


@pytest.mark.middle
@pytest.mark.parametrize("seed", range(20))
def test_people_who_heal_at_once_and_in_vain_leave_one_cluster_and_all_data(seed: int, tmp_path: Path) -> None:
    """Operators run ``heal`` concurrently and disagree on which cluster to keep, while nodes are killed.

    Afterwards, ``heal`` is repeated without faults until one cluster remains.
    """

    async def heal(house: House, keep: bytes | None) -> None:
        administration = None if house.namespace is None else house.namespace.administration
        if administration is not None and keep is not None:
            with suppress(TauraftError):
                await administration.call("heal", {"keep": keep.hex()})

    async def story(town: Town) -> None:
        random, names = town.random, list(town.names)
        cut = random.randrange(1, len(names))
        await town.formed_apart(names[:cut], names[cut:])
        for name in (names[0], names[-1]):
            await town.houses[name].write(f"{name}/before")
        ids = sorted(one for one in town.clusters() if one)
        town.network.heal()
        await town.until(lambda: all(house.rivals for house in town.houses.values()))

        async with trio.open_nursery() as nursery:
            for _ in range(random.randint(1, 4)):
                nursery.start_soon(heal, town.houses[random.choice(names)], random.choice(ids))
                nursery.start_soon(town.houses[random.choice(names)].write, f"{random.random()}")
                await trio.sleep(random.choice((0.0, 0.01, 0.03, 0.1)))
                house = town.houses[random.choice(names)]
                if random.random() < 0.6:
                    await random.choice((house.kill, house.cut_power))()
                    await trio.sleep(random.choice((0.0, 1.0)))
                    house.start()
        with town.told_when_late(600):
            while None in town.clusters() or len(town.clusters()) > 1:
                await trio.sleep(5)
                await heal(town.houses[random.choice(names)], min(town.clusters() - {None}, default=None))

        written = {key for house in town.houses.values() for key in house.acknowledged}
        kept = await town.houses[names[0]].keys()
        archived = set().union(*(house.archived(tmp_path) for house in town.houses.values()))
        assert written <= kept | archived

    play(seed, 2 + seed % 3, story)


@pytest.mark.slow
def test_two_that_were_apart_for_a_day_find_each_other_and_are_healed(tmp_path: Path) -> None:
    async def story(town: Town) -> None:
        one, other = town.houses.values()
        await town.formed_apart(["n0"], ["n1"])
        for _ in range(24):
            await one.write(f"one/{town.random.random()}")
            await other.write(f"other/{town.random.random()}")
            await trio.sleep(3_600)
        town.network.heal()
        await town.until(lambda: all(house.rivals for house in town.houses.values()))
        assert one.namespace is not None and one.namespace.replica is not None
        assert one.namespace.administration is not None
        replica = one.namespace.replica
        await one.namespace.administration.call("heal", {"keep": replica.cluster_id.hex()})
        await town.until(lambda: town.clusters() == {replica.cluster_id})
        assert one.acknowledged <= await other.keys()
        assert other.acknowledged <= other.archived(tmp_path)

    play(1, 2, story, limit_s=100_000)
