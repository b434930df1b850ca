"""Tests a close that coincides with another close, or with the arrival of work."""

from __future__ import annotations

import threading

import pytest

import tauraft
from tauraft import errors
from tauraft.facade._blocking import caller
from tauraft_plugins.fencing.fsm import HOLDERS
from tests.facade.concurrency import InThread
from tests.facade.facades import blocking
from tests.polling import wait_until
from tests.server.service.machine_replica import MachineHost


def test_a_waiting_close_returns_when_another_close_has_finished(monkeypatch):
    monkeypatch.setattr(caller, "HANG_POLL_S", 0.01)
    with blocking(MachineHost(HOLDERS)) as cluster:
        work = cluster.begin_work()
        first = InThread(lambda: cluster.close(60))
        wait_until(lambda: cluster._caller._takes_no_work, "the first close waits")
        cluster.close(0)
        assert first.value() is None
        work.ended()


def test_an_item_is_returned_if_the_close_has_stopped_waiting_for_work(monkeypatch):
    granted, rested, confirmed = threading.Event(), threading.Event(), tauraft.Queue._confirmed

    def late(*arguments, **options):
        granted.set()
        assert rested.wait(5)
        return confirmed(*arguments, **options)

    monkeypatch.setattr(tauraft.Queue, "_confirmed", late)
    host = MachineHost(HOLDERS)
    with blocking(host) as other, blocking(host) as cluster:
        cluster.queue("q").put(b"")
        worker = InThread(cluster.queue("q").claim)
        assert granted.wait(5) and cluster._caller.rest(5)
        rested.set()
        with pytest.raises(errors.AlreadyClosed):
            worker.value()
        assert other.queue("q").claim(timeout=5).attempts == 1
