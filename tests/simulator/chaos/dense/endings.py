"""Provides scripts in which a call or a session ends at an awkward moment."""

from __future__ import annotations

import trio

from tauraft import errors
from tauraft.facade.delegate import Delegate
from tauraft.keys import Rank
from tauraft.protocol.operators import RevokeSession
from tests.simulator.chaos.dense.holds import passes
from tests.simulator.chaos.dense.scene import Actor, Scene


async def end_calls_and_sessions(scene: Scene) -> None:
    for script in (_cancel_a_release, _lose_two_sessions, _lose_an_answer, _vanish_after_a_grant, _revoke_a_holder):
        async with scene.actor(ttl_s=3, has_choice=False) as victim, scene.actor() as other:
            await script(scene, victim, other)


async def _cancel_a_release(scene: Scene, victim: Actor, other: Actor) -> None:
    hold = await victim.cluster.lock("cancelled").acquire()
    with scene.cut_off(victim.name), trio.move_on_after(0.1):
        victim.close_link()
        await trio.sleep(0.01)
        await hold.release()
    await scene.require_none_left(other.cluster.lock("cancelled").locked, "a cancelled release has left a lock held")


async def _lose_two_sessions(scene: Scene, victim: Actor, other: Actor) -> None:
    """Check that a membership and a wait continue in each new session, and that a key follows its last owner."""
    hold = await other.cluster.lock("awaited").acquire()
    for actor in (victim, other):
        await actor.cluster.kv.put("taken over", b"", attach="session")
    async with victim.cluster.group("returning").join(), trio.open_nursery() as nursery:
        nursery.start_soon(victim.cluster.lock("awaited").acquire)
        for _ in range(2):
            await trio.sleep(0.5)
            with scene.cut_off(victim.name):
                await trio.sleep(5)
            await victim.cluster.barrier()
            await trio.sleep(1)
            scene.require(await other.cluster.group("returning").members(), "a member has not rejoined its group")
        await hold.release()
    scene.require(await other.cluster.kv.get("taken over"), "a key has ended with its former owner")


async def _lose_an_answer(scene: Scene, victim: Actor, other: Actor) -> None:
    with scene.slow_answers(victim.name, 5):
        try:
            await victim.cluster.kv.put("unanswered", b"")
        except errors.SessionLost as error:
            is_applied = await other.cluster.kv.get("unanswered") is not None
            scene.require(is_applied and error.outcome == "unknown", f"an applied write is {error.outcome}")
        else:
            scene.require(False, "a session has outlasted its TTL without an answer")


async def _vanish_after_a_grant(scene: Scene, victim: Actor, other: Actor) -> None:
    """Cut a holder off before it can acknowledge its grant."""
    await victim.cluster.lock("unacknowledged", lock_delay=5).acquire()
    began_s = trio.current_time()
    with scene.cut_off(victim.name):
        await other.cluster.lock("unacknowledged").acquire(timeout=20)
    scene.require(trio.current_time() - began_s > 5, "a lock was granted during its lock_delay")


async def _revoke_a_holder(scene: Scene, victim: Actor, other: Actor) -> None:
    hold = await victim.cluster.lock("revoked").acquire()
    with scene.cut_off(victim.name):
        await Delegate(other.cluster, "operator", Rank.OPERATOR).submit(RevokeSession(victim.cluster.session.id))
        await other.cluster.lock("revoked").acquire(timeout=20)
        scene.require(not passes(hold), "the lock of a revoked session has two holders")
