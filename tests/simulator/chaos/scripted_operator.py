"""An operator who restarts, replaces and removes members, and knows only what the product tells it.

It follows the manual: it asks ``can_stop`` before it stops a member, waits for ``/readyz`` afterwards, repeats a refused
membership change for a while, and does whatever ``doctor`` advises. Its requests travel over the simulated network to a
random member, as those of the command line do. It reports each step to the ``Site``, and reads no faults from there.
"""

from __future__ import annotations

from collections.abc import Collection
from random import Random
from typing import Any, Final, Literal, TypeAlias

import trio

from tauraft.errors import NoLeader, NotLeader, Refused, TauraftError, Unavailable
from tauraft.facade.doctor import findings
from tauraft.http.answers import why_not_ready
from tauraft.server.administration.forwarding import ask_member
from tauraft.server.administration.measurements import measurements
from tauraft.server.replica import LeaderInfo
from tauraft.simulator.world import SimulatedNode
from tauraft.transport.transport import Transport, TransportError
from tests.simulator.chaos.checkers.quorum import Action
from tests.simulator.chaos.hosts import MOST_HOSTS, Site

# The ways in which a careless operator departs from the manual. They exist to show that the checker can fail.
Lapse: TypeAlias = Literal["skips can_stop", "forces"]

REQUEST_TIMEOUT_S: Final = 25.0
GIVE_UP_S: Final = 15.0  # how long the operator repeats a refused request, or waits for a member to be ready
ASK_AGAIN_S: Final = 1.0
DOCTOR_S: Final = 20.0


class Operator:
    def __init__(self, site: Site, transport: Transport, random: Random, lapses: Collection[Lapse] = ()) -> None:
        self._site, self._transport, self._random, self._lapses = site, transport, random, lapses

    async def work(self, tasks: int, watch_s: float = 0) -> None:
        """Consult ``doctor`` now and then for ``watch_s`` seconds, and then do some random tasks."""
        until_s = trio.current_time() + watch_s
        while trio.current_time() < until_s:
            await trio.sleep(min(DOCTOR_S, until_s - trio.current_time()))
            await self.follow_doctor()
        kinds = [self.restart_all, self.restart_all, self.replace, self.replace, self.shrink, self.promote]
        for _ in range(tasks):
            await trio.sleep(self._random.uniform(0, 3))
            await self._random.choice(kinds)()
            if self._random.random() < 0.5:
                await self.follow_doctor()

    # Tasks.

    async def restart_all(self) -> None:
        """Do a rolling restart. It skips a member that cannot be stopped, after consulting ``doctor``."""
        hosts = self._site.hosts
        for node in self._random.sample(hosts, len(hosts)):
            if not await self.restart(node):
                await self.follow_doctor()

    async def restart(self, node: SimulatedNode) -> bool:
        site, random, me = self._site, self._random, self._transport.peer_id
        action = await self._wait_for_permission(node)
        if action is None:
            return False
        life = node.lives
        site.stops(action, me)
        await trio.sleep(random.choice((0, 0, 1.5)))  # another operator may ask meanwhile
        if node.lives != life:
            site.note("restarted by somebody else", node.peer_id)  # the permission has ended with the process
            await self._wait_until_ready(node)
            return True
        site.checker.watch(action, trio.current_time())
        await site.hold_down(node, me)
        await trio.sleep(random.choice((0.2, 0.2, 1, 1, 3, 13)))
        await site.starts(node, me)
        await self._wait_until_ready(node)
        return True

    async def replace(self) -> None:
        """Replace a member with a new host, which joins either before or after the removal."""
        old = self._random.choice(self._site.hosts)
        if self._random.random() < 0.5:
            await self._add_host()
            await self.remove(old)
        elif await self.remove(old):
            await self._add_host()

    async def shrink(self) -> None:
        if len(self._site.hosts) > 2:
            await self.remove(self._random.choice(self._site.hosts))

    async def promote(self) -> None:
        """Start a host and make it a voter at once, without waiting until it is ready."""
        node = await self._add_host(waits=False)
        if node is not None:
            await self._change("promotion", "add_voter", node)

    async def remove(self, node: SimulatedNode) -> bool:
        """Remove a member, and switch its host off as soon as the command has succeeded."""
        if len(self._site.hosts) < 2 or not await self._change("removal", "remove_server", node):
            return False
        await self._site.retire(node)
        return True

    async def follow_doctor(self) -> None:
        """Run ``doctor``, and carry out every piece of advice that a script can, without a second thought."""
        site, asked_s = self._site, trio.current_time()
        try:
            examination = findings.examination(await self._call("examine_all", {}))
        except TauraftError:
            return
        site.note("doctor")
        for finding in examination.findings:
            if finding.action:
                site.note(f"doctor advises {finding.action}", finding.peer_id)
            if finding.action == "remove-member":
                site.checker.removal_advised(finding.peer_id, asked_s, site.last_down_s(finding.peer_id))
                if await self.remove(site.node(finding.peer_id)):
                    await self._add_host()
            elif finding.action == "start":
                site.try_to_start(finding.peer_id)
            elif finding.action == "transfer-leadership":
                await self._transfer()

    # Steps.

    async def _wait_for_permission(self, node: SimulatedNode) -> Action | None:
        deadline_s = trio.current_time() + GIVE_UP_S
        while trio.current_time() < deadline_s and node in self._site.hosts:
            action = Action("stop", node.peer_id, trio.current_time())
            if "skips can_stop" in self._lapses:
                return action
            try:
                verdict = await self._call("can_stop", {"member": node.peer_id, "reserve": True})
            except TauraftError:
                self._site.note("can_stop fails", node.peer_id)
            else:
                if verdict["can_stop"]:
                    return action
                self._site.note("stop refused", f"{node.peer_id}: {verdict['reason']}")
                if verdict["is_final"]:
                    break
            await trio.sleep(ASK_AGAIN_S)
        return None

    async def _wait_until_ready(self, node: SimulatedNode) -> None:
        """Poll ``/readyz``. After the timeout the operator goes on, and relies on the product's refusals."""
        with trio.move_on_after(GIVE_UP_S):
            while node.replica is None or node.is_paused or why_not_ready(measurements(node.replica)):
                await trio.sleep(0.25)
            self._site.note("ready", node.peer_id)

    async def _add_host(self, *, waits: bool = True) -> SimulatedNode | None:
        if len(self._site.world.nodes) == MOST_HOSTS:
            return None
        node = self._site.add_host(is_far=self._random.random() < 0.3)
        self._site.note("new host", node.peer_id)
        if waits:
            await self._wait_until_ready(node)
        return node

    async def _change(self, name: str, method: str, node: SimulatedNode) -> bool:
        """Request a membership change until it succeeds or the time is up, and return whether it succeeded."""
        site, host, deadline_s = self._site, node.peer_id, trio.current_time() + GIVE_UP_S
        while trio.current_time() < deadline_s:
            action = Action(name, host, trio.current_time())
            site.requested.append(action)
            try:
                await self._call(method, {"peer_id": host, "force": "forces" in self._lapses})
            except Refused as refused:
                site.withdraw(action)
                site.note(f"{name} refused: {refused.code}", f"{host}: {refused}")
            except TauraftError as error:
                if isinstance(error, NoLeader | NotLeader):  # after any other error, it may still take effect
                    site.withdraw(action)
                site.note(f"{name} fails", f"{host}: {error}")
            else:
                site.withdraw(action)
                return True
            await trio.sleep(ASK_AGAIN_S)
        return False

    async def _transfer(self) -> None:
        action = Action("transfer", "the leadership", trio.current_time())
        try:
            await self._call("transfer_leadership", {})
        except TauraftError as error:
            self._site.note("transfer fails", str(error))
        else:
            self._site.note("transfer")
            self._site.checker.watch(action, trio.current_time())

    async def _call(self, method: str, arguments: dict[str, Any]) -> Any:
        """Send a request to a random host that runs."""
        hosts = [node for node in self._site.hosts if node.is_up and not node.is_paused] or self._site.hosts
        host = self._random.choice(hosts).peer_id
        member = LeaderInfo(host, (f"/memory/{host}",))
        try:
            with trio.fail_after(REQUEST_TIMEOUT_S):
                return await ask_member(self._transport, self._site.world.namespace, member, method, arguments)
        except (TransportError, trio.TooSlowError) as error:
            raise Unavailable(f"{host} did not answer {method}: {error}") from error
