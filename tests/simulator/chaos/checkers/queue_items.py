"""Checks that no queue item waits without attempts left, unless a sweep is under way (SAFETY 76)."""

from __future__ import annotations

from typing import Any, Final

from tauraft.server.state_machine import Machine
from tauraft_plugins.queues.fsm import DEFAULT_ATTEMPTS
from tauraft_primitives.queues.messages import QUEUES

LEVEL: Final = 6


def check_attempts(machine: Machine) -> None:
    """Check the state after an entry, if that entry has changed the counts or the limit of a queue."""
    changes = (change for frame in machine.runner.changes for change in frame.changes)
    fsm: Any = machine.state.fsms.get(QUEUES)
    if fsm is None or machine.state.level < LEVEL:
        return
    for queue in sorted({key for table, key, _, _ in changes if table == f"{QUEUES}/queues"}):
        for _, id_ in fsm.line.under(queue):
            row = fsm.items[queue, id_]
            if row.state != "claimed" and row.attempts >= (fsm.queues[queue].max_attempts or DEFAULT_ATTEMPTS):
                is_swept = any((QUEUES, timer) in machine.system.timer_places for timer in ("sweep", f"sweep/{queue}"))
                assert is_swept, f"the item {id_!r} of the queue {queue!r} is {row.state}, but has no attempts left"
