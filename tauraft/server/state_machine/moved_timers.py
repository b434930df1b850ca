"""Moves the timers that bundled plugins have set for their data below level 8 to the data clock (SAFETY 123).

The two clocks show the same time when the level rises, so each timer keeps its deadline.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Final

from tauraft.fsm.declarations.options import FsmOptions
from tauraft.protocol.system import MoveTimers
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.tables import TimerRow
from tauraft.server.state_machine.timers import END
from tauraft.util.names import SYSTEM, is_bundled

PORTION: Final = 500
BETWEEN_PORTIONS_NS: Final = 20_000_000


def move_timers(runner: Runner, command: MoveTimers) -> None:
    """Move one portion, and set a timer for the next."""
    system, timers = runner.system, runner.timers
    found = list(islice(system.timers.range((command.deadline_ns, command.order), (END, 0)), PORTION + 1))
    for (deadline_ns, _), timer in found[:PORTION]:
        if _is_for_data(runner, timer):
            runner.in_own_scope(partial(timers.schedule, timer.fsm, timer.key, deadline_ns, timer.payload, "data"))
    if len(found) > PORTION:
        rest, at_ns = runner.registry.encode(MoveTimers(*found[-1][0])), runner.now_ns + BETWEEN_PORTIONS_NS
        runner.in_own_scope(partial(timers.schedule, SYSTEM, "move-timers", at_ns, rest))


def _is_for_data(runner: Runner, timer: TimerRow) -> bool:
    fsm = runner.wake(timer.fsm) if is_bundled(timer.fsm) else None
    if fsm is None or (is_data_timer := FsmOptions(type(fsm)).is_data_timer) is None:
        return False
    message = runner.decode_stored(timer.payload)
    return message is not None and is_data_timer(fsm, message)
