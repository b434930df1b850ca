"""Tests, in simulated time, that errors and the log say why a hold was lost."""

import threading

import pytest

from tauraft import errors
from tauraft.facade.hold_tracking.incidents import MAX_LINES
from tauraft.protocol.operators import RevokeSession
from tauraft.testing import MemoryCluster, SimulatedCluster


def one_of_each(client):
    client.queue("q").put(b"")
    return [
        client.lock("x").acquire(),
        client.lock("short", ttl=8).acquire(),
        client.semaphore("s", 1).acquire(),
        client.rwlock("r").write.acquire(),
        client.election("e").campaign(),
        client.lease(60),
        client.queue("q").claim(),
    ]


def probe(client):
    """Run the periodic checks, which an engine with simulated time leaves out."""

    async def run():
        client._caller.incidents.on_probe(None)

    client._caller.engine.do(run)


def why(hold):
    with pytest.raises((errors.LockLost, errors.StaleClaim)) as raised:
        hold.check()
    return str(raised.value).partition("Cause: ")[2]


def test_every_kind_of_hold_names_a_lost_quorum_even_after_it_has_returned(caplog):
    with SimulatedCluster() as cluster:
        client = cluster.client(0)
        holds = one_of_each(client)
        cluster.partition({0}, {1, 2})
        cluster.advance(21)
        probe(client)
        cluster.heal()
        cluster.advance(5)
        for hold in holds:
            assert "no leader with a quorum" in why(hold) and "stalled" not in why(hold)
    for start in ("the session was lost", "still waiting for a new session", "name 'short'"):
        assert any(start in line and "quorum" in line for line in caplog.messages), start


def test_every_kind_of_hold_names_the_end_of_its_session_by_an_operator(caplog):
    with SimulatedCluster(replicas=1) as cluster:
        client = cluster.client()
        holds = one_of_each(client)
        cluster.client().submit(RevokeSession(client.session.id))
        cluster.advance(30)
        for hold in holds:
            assert "an operator ran `tauraft session end`" in why(hold)
    assert "an operator ran" in caplog.text


def test_a_hold_keeps_the_first_cause_of_its_end(caplog):
    with MemoryCluster() as cluster:
        broken, released, kept = (cluster.lock(name, ttl=5).acquire() for name in "abc")
        expired = cluster.lock("d", ttl=5, renew=False).acquire()
        cluster.lock("a").break_("stuck")
        released.release()
        cluster.advance(20)
    assert "operator" in why(broken) and "released" in why(released) and "closed" in why(kept)
    assert "its TTL of 5 s ran out" in why(expired)
    [line] = [line for line in caplog.messages if "was lost" in line]
    assert "name 'a'" in line and "operator" in line


def test_many_losses_do_not_flood_the_log(caplog):
    with MemoryCluster() as cluster:
        for name in map(str, range(2 * MAX_LINES)):
            cluster.lock(name).acquire()
            cluster.lock(name).break_("stuck")
    assert caplog.text.count("was lost") == MAX_LINES


def test_a_lock_whose_thread_has_ended_is_kept_and_reported_once_unless_it_is_in_use(caplog):
    with MemoryCluster() as cluster:
        holds = [cluster.lock("own").acquire()]
        thread = threading.Thread(target=lambda: holds.extend(cluster.lock(one).acquire() for one in ("left", "used")))
        thread.start()
        thread.join()
        for _ in range(15):
            cluster.advance(2)
            probe(cluster)
            holds[2].check()
        holds[1].verify()
    [line] = [line for line in caplog.messages if "without releasing" in line]
    assert "name 'left'" in line


def test_a_cron_run_that_has_timed_out_names_the_cause():
    found = []
    with MemoryCluster() as cluster:

        @cluster.cron("@daily", name="job", timeout=2)
        def job(tick):
            tick.lost.wait()
            found.append(why(tick))

        cluster.schedules.trigger("job")
        cluster.advance(10)
    [cause] = found
    assert "2 s ran out" in cause
