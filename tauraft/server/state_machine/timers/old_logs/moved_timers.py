"""Moves the timers that plugins have set for their data below level 8 to the data clock (SAFETY 123).

The two clocks show the same time when the level rises, so each timer keeps its deadline.
"""

from __future__ import annotations

from functools import partial
from itertools import islice
from typing import Final

from tauraft.fsm.declarations.options import FsmOptions
from tauraft.protocol.system import MoveTimers
from tauraft.server.state_machine.hold_off import has_holds
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.tables import TimerRow
from tauraft.server.state_machine.timers import KEPT_NS
from tauraft.util.names import SYSTEM, is_bundled

PORTION: Final = 500
BETWEEN_PORTIONS_NS: Final = 20_000_000


def begin_moving_timers(runner: Runner) -> None:
    """Set the timer for the first portion. The entry that raises the level must not depend on third-party code."""
    if len(runner.state.system.timer_places) > runner.state.timers.count_of(SYSTEM):
        _continue(runner, MoveTimers(0, 0, runner.state.timers.order), runner.state.now_ns)


def move_timers(runner: Runner, command: MoveTimers) -> None:
    """Move one portion, and set a timer for the next."""
    found = list(
        islice(runner.state.system.timers.range((command.deadline_ns, command.order), (KEPT_NS, 0)), PORTION + 1)
    )
    for (deadline_ns, order), timer in found[:PORTION]:
        if order <= command.last_order and _is_for_data(runner, timer):
            cluster_ns = 0 if is_bundled(timer.fsm) else deadline_ns
            moved = timer.fsm, timer.key, deadline_ns, timer.payload
            runner.in_own_scope(partial(runner.state.timers.schedule, *moved, "data", cluster_ns))
    if len(found) > PORTION:
        _continue(runner, MoveTimers(*found[-1][0], command.last_order), runner.state.now_ns + BETWEEN_PORTIONS_NS)


def _continue(runner: Runner, command: MoveTimers, at_ns: int) -> None:
    runner.in_own_scope(
        partial(runner.state.timers.schedule, SYSTEM, "move-timers", at_ns, runner.registry.encode(command))
    )


def _is_for_data(runner: Runner, timer: TimerRow) -> bool:
    if (fsm := runner.wake(timer.fsm)) is None:
        return False
    if not is_bundled(timer.fsm):
        return not has_holds(fsm)
    if (is_data_timer := FsmOptions(type(fsm)).is_data_timer) is None:
        return False
    message = runner.decode_stored(timer.payload)
    return message is not None and is_data_timer(fsm, message)
