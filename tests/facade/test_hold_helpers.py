"""Tests that the helpers in ``tauraft.holds`` leave nothing held, whichever step of an acquire or a release fails."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from tauraft import errors
from tauraft.fsm.holds import Grant
from tauraft.holds import AsyncHold, acquire_hold, wait_for
from tauraft.testing import AsyncMemoryCluster
from tauraft_primitives.locks.messages import Acquire, GiveBack, Renew

pytestmark = pytest.mark.backend("asyncio")

ACQUIRE, GIVE_BACK, RENEW, GRANT = Acquire("x"), GiveBack(("x",), 0), Renew("x", 1), Grant((1,), False)


class Interrupt(BaseException):
    """Stands for Ctrl-C or a time limit."""


class ScriptedHolder:
    """Takes a second for each command, and answers it with the next of ``outcomes``."""

    def __init__(self, *outcomes):
        self.sent = []
        self._outcomes = list(outcomes)

    def now(self):
        return len(self.sent)

    def submit_soon(self, command):
        self.sent.append(command)

    async def submit(self, command, **options):
        self.sent.append(command)
        if isinstance(outcome := self._outcomes.pop(0), BaseException):
            raise outcome
        return outcome

    transaction = submit


async def acquire(holder, build=lambda grant, started: started, wait_timeout=None, ttl=None):
    return await acquire_hold(
        holder, ACQUIRE, GIVE_BACK, build, wait_timeout=wait_timeout, what="x", ttl=ttl, renewals=lambda grant: [RENEW]
    )


def refuse(*arguments):
    raise errors.InvalidCommand("it is refused")


@pytest.mark.parametrize("helper", ["acquire_hold", "wait_for"])
@pytest.mark.parametrize(
    ("outcome", "gives_back"),
    [
        (errors.Unavailable("no leader", outcome="not-applied"), False),
        (errors.Unavailable("no answer", outcome="unknown"), True),
        (Interrupt(), True),
        (GRANT, True),
    ],
    ids=["not applied", "unknown", "interrupted", "granted"],
)
async def test_a_failed_acquire_is_undone_unless_it_certainly_had_no_effect(helper, outcome, gives_back):
    holder = ScriptedHolder(outcome)
    with pytest.raises((errors.TauraftError, Interrupt)):
        await (wait_for(holder, ACQUIRE, 5, GIVE_BACK, refuse) if helper == "wait_for" else acquire(holder, refuse, 5))
    assert (GIVE_BACK in holder.sent) == gives_back


async def test_an_acquire_without_a_timeout_is_repeated_until_the_cluster_answers(caplog):
    holder = ScriptedHolder(errors.NoLeader("no leader"), errors.Unavailable("no answer", outcome="unknown"), GRANT)
    await acquire(holder)
    assert holder.sent == [ACQUIRE] * 3
    assert caplog.messages == ["still waiting for x: no leader. To fail instead, pass timeout="]


async def test_an_acquire_without_a_timeout_raises_a_refusal():
    with pytest.raises(errors.Overloaded):
        await acquire(ScriptedHolder(errors.Overloaded("too many commands")))
    still_starting = ScriptedHolder(errors.NoLeader("still starting"))
    still_starting.now = lambda: 0
    with pytest.raises(errors.NoLeader):
        await acquire(still_starting)


async def test_an_interrupted_wait_without_an_undo_sends_nothing_more():
    holder = ScriptedHolder(Interrupt())
    with pytest.raises(Interrupt):
        await wait_for(holder, ACQUIRE, None)
    assert holder.sent == [ACQUIRE]


@pytest.mark.parametrize(("wait_timeout", "tries"), [(None, 2), (2, 2), (1, 1)])
async def test_an_acquire_is_repeated_in_the_next_session_until_its_timeout(wait_timeout, tries):
    holder = ScriptedHolder(errors.SessionLost("it has expired"), GRANT)
    with pytest.raises(errors.SessionLost) if tries == 1 else nullcontext():
        await acquire(holder, wait_timeout=wait_timeout)
    assert holder.sent.count(ACQUIRE) == tries


@pytest.mark.parametrize(("waited", "ttl", "started"), [(False, 60, 0), (True, 60, 1), (False, 10, 1)])
async def test_a_ttl_counts_from_a_renewal_after_a_wait_or_a_slow_answer(waited, ttl, started):
    holder = ScriptedHolder(Grant((1,), waited), None)
    assert await acquire(holder, ttl=ttl) == started == holder.sent.count(RENEW)


async def test_a_grant_that_expired_before_its_renewal_is_given_back_and_requested_again():
    holder = ScriptedHolder(Grant((1,), True), errors.NotHolder("it has expired"), None, GRANT)
    await acquire(holder, ttl=60)
    assert holder.sent == [ACQUIRE, RENEW, GIVE_BACK, ACQUIRE]


async def test_releasing_a_lost_hold_does_not_skip_its_lock_delay():
    async with AsyncMemoryCluster(session_ttl=600) as cluster:
        hold = await cluster.lock("x", ttl=20, renew=False, lock_delay=5).acquire()
        cluster.advance(19.5)
        with pytest.raises(errors.LockLost):
            await hold.verify()
        with pytest.raises(errors.NotHolder):
            await hold.release()
        cluster.advance(1)
        assert await cluster.lock("x").try_acquire() is None


async def test_a_reentered_hold_ends_with_its_last_block_and_cannot_be_used_again():
    async with AsyncMemoryCluster() as cluster:
        async with await cluster.lock("x").acquire() as hold:
            assert hold.reenter()
            async with hold:
                pass
            await hold.verify()
        assert not await cluster.lock("x").locked()
        with pytest.raises(errors.NotHolder, match="Cause: this process has released"):
            await hold.release()
        with pytest.raises(errors.LockLost):
            async with hold:
                pytest.fail("the block of a released hold must not run")


@pytest.mark.parametrize("how", ["handle", "hold", "release"])
async def test_an_interrupted_release_still_frees_the_hold(how, monkeypatch):
    end, interrupts = AsyncHold._end, [Interrupt()]

    def interrupt_once(hold):
        if interrupts:
            raise interrupts.pop()
        end(hold)

    monkeypatch.setattr(AsyncHold, "_end", interrupt_once)  # subclasses may override this method
    async with AsyncMemoryCluster() as cluster:
        semaphore = cluster.semaphore("x", 1)
        with pytest.raises(Interrupt):
            if how == "release":
                hold = await semaphore.acquire()
                await hold.release()
            else:
                async with semaphore if how == "handle" else await semaphore.acquire() as hold:
                    pass
        assert not hold.reenter()
        assert await semaphore.try_acquire() is not None
