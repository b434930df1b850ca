"""Plays the operator who installs the ledger's releases, so that faults and restores fall into its migrations.

Release N has the classes of versions 1 to N. ``scale.py`` makes each migration last for seconds.
"""

from __future__ import annotations

from contextlib import suppress
from random import Random
from typing import Final

import trio

from tauraft.limits import SECOND_NS
from tauraft.server.administration.report import old_versions_needed_by
from tauraft.server.state_machine import Machine
from tests.simulator.chaos.faults import Nemesis
from tests.simulator.chaos.migrations.ledger import NAME, VERSIONS

FIRST_PACKAGE: Final = VERSIONS[:1]
REMOVABLE_WITHIN_S: Final = 120.0


class Rollouts:
    def __init__(self, nemesis: Nemesis, random: Random) -> None:
        self._nemesis, self._world, self._random = nemesis, nemesis.world, random
        self._release = 1
        self._has_removed = False

    async def install(self, release: int) -> None:
        """Roll out a release of the ledger, which may skip earlier ones."""
        if release > self._release + 1:
            self._note_skipped()
        self._release = release
        await self._nemesis.roll_out_package(VERSIONS[:release])

    async def roll_back(self) -> None:
        """Roll out the previous release again."""
        await self.install(self._release - 1)

    def _note_skipped(self) -> None:
        self._nemesis.done.append(f"{trio.current_time():.2f} skip a release of the ledger")

    async def begin_next_migration(self) -> None:
        """Roll out the next release, and wait for a while until its migration has begun."""
        await self.install(self._release + 1)
        with suppress(trio.TooSlowError):
            await self._world.wait_until(lambda: any(machine.state.successor for machine in self._machines()), 5)
        await self._world.wait_for_leader()

    async def migrate_as_hold_off_ends(self) -> None:
        """Roll out the next release so late that the commands which the hold-off has deferred may meet the pause."""
        left_ns = self._random.uniform(2, 5) * SECOND_NS
        while any((machine.hold_off.ends_ns or 0) - machine.state.now_ns > left_ns for machine in self._machines()):
            await trio.sleep(0.5)
        await self.install(self._release + 1)

    async def remove_old_classes(self) -> None:
        """Roll out a package with only the newest class, as soon as any member's status says that this is safe."""
        with trio.move_on_after(REMOVABLE_WITHIN_S):
            while not self._is_removable():
                await trio.sleep(0.1)
        if not self._is_removable():
            raise AssertionError(f"the ledger's old classes are still needed after {REMOVABLE_WITHIN_S:g} s")
        self._has_removed = True
        await self._nemesis.roll_out_package(VERSIONS[self._release - 1 : self._release])

    def _is_removable(self) -> bool:
        replicas = [node.replica for node in self._world.nodes if node.replica is not None]
        current = [one for one in replicas if getattr(one.machine.state.fsms.get(NAME), "version", 0) == self._release]
        return any(old_versions_needed_by(replica).get(NAME) == [] for replica in current)

    def observe(self) -> None:
        """Check that no member misses a class that was reported as unneeded (SAFETY 62)."""
        for node in self._world.nodes if self._has_removed else ():
            if node.replica is not None and NAME in str(node.replica.availability.missing_plugin):
                raise AssertionError(
                    f"{node.peer_id} needs a removed class: {node.replica.availability.missing_plugin}"
                )

    def _machines(self) -> list[Machine]:
        return [node.replica.machine for node in self._world.nodes if node.replica is not None]
