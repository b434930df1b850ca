"""Tests that the wrapper which paces refusals gives a signal handler no chance to lose a granted hold."""

from __future__ import annotations

from tests.project.fresh_process import in_fresh_process

PROGRAM = """
import _thread, signal, time
from collections import defaultdict
from tauraft.engine.refusals import paced

@paced
def acquire(name, *, count):
    defaultdict(_thread.interrupt_main)[0]  # unlike a call, this leaves the signal pending
    return name * count

def enter():
    held = None
    try:
        held = acquire("x", count=2)
        time.sleep(0)
    except KeyboardInterrupt:
        return held

signal.signal(signal.SIGINT, signal.default_int_handler)
print({enter() for _ in range(200)})  # Python specializes the code after some calls
"""


def test_a_signal_that_arrives_with_a_grant_is_handled_after_the_caller_has_the_hold():
    assert in_fresh_process(PROGRAM) == "{'xx'}\n"
