"""A wait that is divided into steps still ends when it should."""

import threading
import time

import pytest

from tauraft.util import waits

STEP_S = 0.02


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(waits, "CHECK_SIGNALS_S", STEP_S)


@pytest.mark.parametrize("timeout_s", [-1, 0, 2.5 * STEP_S])
def test_a_wait_lasts_for_its_whole_timeout(timeout_s):
    began_s = time.perf_counter()
    assert not waits.wait_in_steps(threading.Event().wait, timeout_s)
    assert time.perf_counter() - began_s >= timeout_s


@pytest.mark.parametrize("timeout_s", [None, 2 * threading.TIMEOUT_MAX])
def test_a_long_wait_ends_when_its_event_happens(timeout_s):
    event = threading.Event()
    (setter := threading.Timer(2.5 * STEP_S, event.set)).start()
    assert waits.wait_in_steps(event.wait, timeout_s)
    waits.join(setter)
    assert not setter.is_alive()


def test_only_the_main_thread_wakes_for_signals():
    steps_s = []
    thread = threading.Thread(target=waits.wait_in_steps, args=(steps_s.append, 60))
    thread.start()
    thread.join()
    assert steps_s == [60]
