"""A pytest plugin that finds races in tests: ``pytest -p tests.jitter``.

It pauses threads at random where they hand work to each other, as a loaded machine does. The pauses of one test add up
to at most ``BUDGET_S``, so that they do not cause timeouts. Child processes are not affected.
"""

import functools
import random
import threading
import time

import pytest
import trio

from tauraft.engine.bridge.calls import Completions, Pending
from tauraft.engine.engine import Engine

CHANCE = 0.3
LONGEST_PAUSE_S = 0.08
BUDGET_S = 0.7


class Jitter:
    def __init__(self):
        self._random = random.Random()
        self._sleep = time.sleep  # some tests replace it
        self._left_s = BUDGET_S
        # Some tests get rare pauses, so that the budget lasts until their end.
        self._chance = CHANCE * self._random.choice([1, 0.3, 0.1])

    def pause(self):
        if self._left_s > 0 and self._random.random() < self._chance:
            seconds = self._random.uniform(0, LONGEST_PAUSE_S)
            self._left_s -= seconds
            self._sleep(seconds)

    def around(self, function):
        @functools.wraps(function)
        def paused(*arguments, **options):
            self.pause()
            try:
                return function(*arguments, **options)
            finally:
                self.pause()

        return paused


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    if item.path.name == "test_python_calls.py":  # those tests would count the calls of this module
        return (yield)
    jitter, run_sync = Jitter(), trio.to_thread.run_sync

    async def run_sync_with_pauses(function, *arguments, **options):
        return await run_sync(jitter.around(function), *arguments, **options)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(trio.to_thread, "run_sync", run_sync_with_pauses)
        for owner, name in [
            (threading.Thread, "start"),
            (threading.Thread, "run"),
            (threading.Event, "set"),
            (Engine, "post"),
            (Engine, "post_from_loop"),
            (Pending, "run"),
            (Completions, "complete"),
        ]:
            patch.setattr(owner, name, jitter.around(getattr(owner, name)))
        return (yield)
