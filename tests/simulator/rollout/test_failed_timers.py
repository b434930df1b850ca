"""Tests that a bug in a handler loses no timer. Covers: SAFETY 125."""

from __future__ import annotations

from datetime import timedelta

import pytest

from tauraft import Refused
from tauraft.fsm import FSM, Context, Table, answers, applies
from tauraft.testing import SimulatedCluster

pytestmark = [pytest.mark.untimed, pytest.mark.slow]
COUNT = 200
EXPIRY_S = 30  # longer than a deployment


def release(is_mended, calls):
    class Waves(FSM, name="acme.waves"):
        finished: Table[int, None]

        @applies
        def soak(self, context: Context) -> None:
            for wave in range(-2, COUNT):
                context.schedule(str(wave), timedelta(seconds=2), Waves.end_soak(wave))

        @applies
        def cancel(self, context: Context, wave: int) -> None:
            context.cancel(str(wave))

        @applies
        def end_soak(self, context: Context, wave: int) -> None:
            calls.append(wave)
            if not is_mended:
                raise Refused("over") if wave == -2 else KeyError(wave)
            self.finished[wave] = None

        @answers
        def waves(self) -> list[int]:
            return list(self.finished)

    return Waves


def test_a_timer_whose_handler_fails_is_reported_and_fires_after_a_deployment():
    calls = []
    faulty, mended = release(False, calls), release(True, [])
    with SimulatedCluster(plugins=[faulty]) as simulated:
        client = simulated.client()
        client.submit(faulty.soak())
        simulated.advance(30)
        assert len(calls) == COUNT + 2, "a failed timer must not loop"
        client.submit(faulty.cancel(-1))
        warning = f"the handler of acme.waves/end_soak failed for {COUNT} timer(s), such as '0'"
        assert any(warning in text for text in client.status().warnings)
        assert any(warning in finding.text for finding in client.examine().findings)
        simulated.upgrade([mended])
        simulated.advance(10)
        assert client.query(faulty.waves()) == list(range(COUNT))
        assert not [text for text in client.status().warnings if "end_soak" in text]


def store(edit=0, lookup="del"):
    """Return a release whose expiry fails on a missing row. With ``lookup="get"``, no table raises the error."""

    class Store(FSM, name="acme.store"):
        rows: Table[str, int]

        @applies
        def put(self, context: Context, key: str, expires: bool) -> None:
            self.rows[key] = edit
            if expires:
                context.schedule(key, timedelta(seconds=EXPIRY_S), Store.expire(key))

        @applies
        def expire(self, context: Context, key: str) -> None:
            if lookup == "get":
                self.rows.get(key).bit_length()
            elif lookup == "index":
                self.rows[key].bit_length()
            elif lookup == "pop":
                self.rows.pop(key)
                return
            del self.rows[key]
            if lookup == "twice":
                del self.rows[key]

        @answers
        def keys(self) -> list[str]:
            return list(self.rows)

    return Store


def relay(target):
    class Relay(FSM, name="acme.relay"):
        @applies
        def expire_later(self, context: Context, key: str) -> None:
            context.schedule(key, timedelta(seconds=1), Relay.forward(key))

        @applies
        def forward(self, context: Context, key: str) -> None:
            context.run(target.expire(key))

    return Relay


def fail_expiry(simulated, client, plugin):
    """Let the timer of the row "k" fail, because the row was deleted before."""
    client.submit(plugin.put("k", True))
    client.submit(plugin.expire("k"))
    simulated.advance(EXPIRY_S + 1)
    assert failed_timers(client)


def failed_timers(client):
    return [text for text in client.status().warnings if "failed for" in text]


def replace_each_leader(simulated):
    for _ in range(3):
        simulated.kill(leader := simulated.leader)
        simulated.advance(5)
        simulated.restart(leader)
        simulated.advance(5)


def test_a_failed_expiry_spares_a_later_row_through_failovers_and_restarts():
    plugin = store(lookup="get")
    with SimulatedCluster(plugins=[plugin]) as simulated:
        fail_expiry(simulated, client := simulated.client(), plugin)
        client.submit(plugin.put("k", False))
        replace_each_leader(simulated)
        simulated.upgrade(
            [store(lookup="get"), release(True, [])]
        )  # the same code is loaded again, beside another plugin
        simulated.advance(5)
        assert client.query(plugin.keys()) == ["k"] and failed_timers(client)


def test_a_new_timer_replaces_a_failed_one():
    plugin = store(lookup="get")
    with SimulatedCluster(plugins=[plugin]) as simulated:
        fail_expiry(simulated, client := simulated.client(), plugin)
        client.submit(plugin.put("k", True))
        simulated.upgrade([store(edit=1, lookup="get")])
        simulated.advance(5)
        assert client.query(plugin.keys()) == ["k"] and not failed_timers(client)


def test_resuming_a_plugin_fires_its_failed_timers_once():
    plugin = store()
    with SimulatedCluster(plugins=[plugin]) as simulated:
        fail_expiry(simulated, client := simulated.client(), plugin)
        assert "`tauraft resume-plugin acme.store`" in failed_timers(client)[0]
        client.resume_plugin("acme.store")
        simulated.advance(5)  # the timer fails again
        client.submit(plugin.put("k", False))
        simulated.advance(5)
        assert client.query(plugin.keys()) == ["k"]
        client.resume_plugin("acme.store")
        simulated.advance(5)
        assert client.query(plugin.keys()) == [] and not failed_timers(client)


def test_a_timer_that_failed_in_another_plugin_fires_when_that_one_is_edited():
    plugin = store(lookup="get")
    caller = relay(plugin)
    with SimulatedCluster(plugins=[plugin, caller]) as simulated:
        client = simulated.client()
        client.submit(caller.expire_later("k"))
        simulated.advance(5)
        client.submit(plugin.put("k", False))
        assert failed_timers(client)
        simulated.upgrade([store(edit=1, lookup="get"), caller])
        simulated.advance(5)
        assert client.query(plugin.keys()) == [] and not failed_timers(client)


def test_a_rollback_to_code_that_has_failed_does_not_fire_the_timer():
    plugin = store(lookup="get")
    with SimulatedCluster(plugins=[plugin]) as simulated:
        fail_expiry(simulated, client := simulated.client(), plugin)
        simulated.upgrade([store(edit=1, lookup="get")])
        simulated.advance(5)  # the timer fails again
        client.submit(plugin.put("k", False))
        simulated.upgrade([plugin])
        simulated.advance(5)
        assert client.query(plugin.keys()) == ["k"]


@pytest.mark.parametrize("lookup", ["del", "index", "pop"])
def test_a_failed_expiry_spares_a_later_row_through_a_deployment(lookup):
    plugin = store(lookup=lookup)
    with SimulatedCluster(plugins=[plugin]) as simulated:
        fail_expiry(simulated, client := simulated.client(), plugin)
        client.submit(plugin.put("k", False))
        simulated.upgrade([store(edit=1)])
        simulated.advance(5)
        assert client.query(plugin.keys()) == ["k"]
        assert "a missing row that was stored later" in failed_timers(client)[0]


def test_a_failed_expiry_spares_a_row_that_is_stored_just_before_it_fires_again():
    def release_with(edit):
        class Store(store(edit), name="acme.store"):
            @applies
            def put_later(self, context: Context) -> None:
                context.schedule("first", timedelta(seconds=1), Store.put_if_edited())

            @applies
            def put_if_edited(self, context: Context) -> None:
                self.rows["k"] = 1 // edit

        return Store

    plugin = release_with(0)
    with SimulatedCluster(plugins=[plugin]) as simulated:
        client = simulated.client()
        client.submit(plugin.put_later())
        fail_expiry(simulated, client, plugin)
        simulated.upgrade([release_with(1)])  # both timers become due together, and the first stores the row
        simulated.advance(5)
        assert client.query(plugin.keys()) == ["k"]


def test_a_timer_that_missed_a_row_which_it_had_deleted_fires_after_a_deployment():
    plugin = store(lookup="twice")
    with SimulatedCluster(plugins=[plugin]) as simulated:
        client = simulated.client()
        client.submit(plugin.put("k", True))
        simulated.advance(EXPIRY_S + 1)
        assert failed_timers(client)
        simulated.upgrade([store()])
        simulated.advance(5)
        assert client.query(plugin.keys()) == [] and not failed_timers(client)


class Audit(FSM, name="acme.audit"):
    notes: Table[int, None]

    @applies
    def note(self, context: Context) -> None:
        self.notes[context.revision] = None

    @answers
    def count(self) -> int:
        return len(self.notes)


class FirstFees(FSM, name="acme.fees"):
    @applies
    def waive(self, context: Context) -> None: ...


def audited(way):
    """Return a later release whose timer needs ``Audit`` in this way."""

    class Fees(FSM, name="acme.fees", reads=(Audit,)):
        @applies
        def begin(self, context: Context) -> None:
            context.schedule("fee", timedelta(seconds=1), Audit.note() if way == "schedule" else Fees.collect())

        @applies
        def collect(self, context: Context) -> None:
            if way == "read":
                context.read(Audit)
            try:
                context.run(Audit.count() if way == "query" else Audit.note())
            except Refused:
                if way == "refuse":
                    raise Refused("over") from None
                raise
            if way == "query":
                context.run(Audit.note())

    return Fees


@pytest.mark.parametrize("way", ["run", "query", "read", "schedule", "refuse"])
def test_a_timer_that_needs_a_new_plugin_fires_once_that_is_active(way):
    plugin, is_kept = audited(way), way != "refuse"
    with SimulatedCluster(plugins=[FirstFees]) as simulated:
        simulated.upgrade([plugin, Audit], replicas=[0])
        (client := simulated.client()).submit(plugin.begin())
        simulated.advance(5)
        assert bool(failed_timers(client)) is is_kept
        simulated.upgrade([plugin, Audit])
        simulated.advance(5)
        assert client.query(Audit.count()) == int(is_kept) and not failed_timers(client)
