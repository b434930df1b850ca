"""Lets a ``MemoryCluster`` skip the time in which nothing is due, instead of playing every tick and keepalive.

A real cluster would take a jump of its clock for a paused process: its own time would not follow, and its session would
expire. This module therefore sets the cluster's time and the session's deadlines to what the skipped ticks and
keepalives would have made them. That is safe only because one thread runs the sole member and its sole client, so
their classes have no methods for it, and this module uses their private attributes.

Everything else still happens step by step. A skip begins one keepalive period after the last change, and ends at least
one period before the next deadline. It lasts whole periods, rounded down by less than 16 ms. It does not move trio's
clock, whose floats would become too coarse after some months. There is therefore no skip while any task other than
those in ``_KNOWN_SLEEPERS`` has a deadline.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

import trio

from tauraft.client.links.connector import Connector
from tauraft.client.session import Session, State
from tauraft.facade.hold_tracking.hold_renewals import HoldRenewals
from tauraft.limits import SECOND_NS
from tauraft.node.joining.cluster_detector import ClusterDetector
from tauraft.node.namespace import Namespace
from tauraft.server.replica import LogEnd, Replica
from tauraft.server.service.command_service import CommandService
from tauraft.util.names import SYSTEM

if TYPE_CHECKING:
    from tauraft.facade.caller_core import CallerCore
    from tauraft.testing.stepped_engine import SteppedClock

# Multiples of this are exact both in microseconds and as float seconds. After a skip of any other length, ``advance``
# could end a nanosecond early, and each firing of a repeating timer would be rounded up to a later microsecond.
_EXACT_NS: Final = SECOND_NS // 64

# Each of these either repeats work that has no effect in an idle cluster, or waits for a time in ``_until_due_ns``.
_KNOWN_SLEEPERS: Final = frozenset(
    task.__code__
    for task in (
        Replica._run_turns,
        CommandService._keep_time,
        ClusterDetector.run,
        Connector._keep_time,
        HoldRenewals._run,
    )
)


class IdleTime:
    """Skips the idle time of the cluster object to which ``caller`` belongs."""

    def __init__(self, caller: CallerCore, clock: SteppedClock) -> None:
        self._caller, self._clock = caller, clock
        self._revision = self._not_before_ns = 0

    def skip(self, most_s: float) -> float:
        """Skip less than ``most_s`` seconds, and return how many. Call this in the engine, when all tasks are blocked."""
        host, session = self._caller.host, self._caller.life.session
        if not isinstance(host, Namespace) or host.replica is None or host.service is None or session is None:
            return 0.0
        replica, service, now_ns = host.replica, host.service, self._clock.monotonic_ns()
        period_ns = service._keepalives._shortest_ttl_ns // 3
        if replica.machine.state.revision != self._revision:
            self._revision, self._not_before_ns = replica.machine.state.revision, now_ns + period_ns
        if now_ns <= self._not_before_ns or not _is_idle(replica, session):
            return 0.0
        self._not_before_ns = now_ns + period_ns
        idle_ns = int(min(most_s * SECOND_NS, self._until_due_ns(replica, service, session)))
        skipped_ns = (idle_ns // period_ns - 1) * period_ns // _EXACT_NS * _EXACT_NS
        if skipped_ns <= 0 or _has_unknown_deadline(trio.lowlevel.current_root_task()):
            return 0.0
        self._jump(replica, service, session, skipped_ns)
        return skipped_ns / SECOND_NS

    def _until_due_ns(self, replica: Replica, service: CommandService, session: Session) -> float:
        """Return the time until the next timer, timeout or renewal of a hold."""
        local_ns = [session._deadlines.next_ns(), session._separate_acks.due_ns, service._sweep_at]
        if (renewals := self._caller.life.renewals) is not None and renewals._looks:
            local_ns.append(renewals._looks[0][0])
        machine, expiry = replica.machine, (SYSTEM, f"session/{session.id}")
        timers = (at_ns for (at_ns, _), timer in machine.system.timers.items() if (timer.fsm, timer.key) != expiry)
        now_ns, wall_ns = replica.cluster_clock.read()
        return min(
            min(local_ns) - self._clock.monotonic_ns(),
            next(timers, math.inf) - now_ns,
            next(iter(machine.system.data_timers), (math.inf,))[0] - machine.system.stopped_ns - now_ns,
            0 if machine.system.passes else math.inf,
            (machine.state.timers.next_wall_deadline_ns() or math.inf) - wall_ns,
        )

    def _jump(self, replica: Replica, service: CommandService, session: Session, by_ns: int) -> None:
        stored, connector = replica.machine.sessions.to_change(session.id), self._caller.connector
        assert stored is not None
        assert connector is not None
        # The deadlines move before the clock does, because another thread may check a hold at any moment.
        stored.expires_ns += by_ns
        session._renewals.deadline_ns += by_ns
        session._renewals.due_ns += by_ns
        service._keepalives.ask_at_ns += by_ns

        cluster_clock = replica.cluster_clock
        now_ns, wall_ns = cluster_clock.stamp()
        self._clock.skipped_ns += by_ns
        cluster_clock.start_leading(replica.raft.term, LogEnd((), now_ns + by_ns, wall_ns))
        cluster_clock.confirmed((), ())

        # The sleepers must convert their deadlines to trio's clock again.
        replica.intake.wake()
        service._timer.set()
        connector._reschedule()
        if (renewals := self._caller.life.renewals) is not None:
            renewals._stir()


def _is_idle(replica: Replica, session: Session) -> bool:
    """Return whether ticks have no work to do, and keepalives would keep the session alive."""
    stored = replica.machine.sessions.get(session.id)
    return (
        session.state is State.OPEN
        and session.is_attached
        and not session._renewals.unanswered
        and stored is not None
        and stored.is_usable(replica.machine.state.now_ns)
        and replica.roster.is_leader
        and not replica._has_work()
        and not replica.machine.system.migrations.rows
        and not trio.to_thread.current_default_thread_limiter().borrowed_tokens
    )


def _has_unknown_deadline(task: trio.lowlevel.Task | None) -> bool:
    """Return whether ``task`` or a descendant has a deadline that a skip would delay, or trio does not reveal it."""
    deadline_of = getattr(getattr(task, "_cancel_status", None), "effective_deadline", None)
    if task is None or deadline_of is None:
        return True
    if deadline_of() < math.inf and _KNOWN_SLEEPERS.isdisjoint(frame.f_code for frame, _ in task.iter_await_frames()):
        return True
    return any(_has_unknown_deadline(child) for nursery in task.child_nurseries for child in nursery.child_tasks)
