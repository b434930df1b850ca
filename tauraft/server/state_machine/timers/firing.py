"""Fires the timers that are due in a log entry: first the shared ones, and then a batch of each plugin's own queue.

A plugin whose due timers need several entries has a *backlog* (SAFETY 124). Its timers then fire up to a *cutoff*, which
stores the times at which they began to fire. Meanwhile its handlers see those times, and its commands wait, unless
SAFETY 133 lets them go on. The commands that arrived before the cutoff run next. If more timers are due by then, or more
commands wait, the backlog gets a new cutoff. ``Firing`` does all this, and ``Backlogs`` tells the runner where it stands.

A timer's row is deleted in a separate transaction before its command runs. If the command raises and is rolled back,
the timer therefore does not fire again at once (SAFETY 21). ``scheduler`` runs the commands.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from tauraft.errors import PluginSuspended
from tauraft.limits import OVERDUE_RETRY_S, SECOND_NS
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.effects.reach import STRUCTURAL, is_plain_timer
from tauraft.server.state_machine.tables import Cutoff, PostponedCommand, System, TimerRow
from tauraft.server.state_machine.timers import GAP_NS, MAX_FIRED_PER_ENTRY, DueTimer, Timers
from tauraft.server.state_machine.timers.old_logs.shared_wall_queue import take_shared_wall_timer
from tauraft.util.names import SYSTEM, is_bundled

if TYPE_CHECKING:
    from tauraft.server.state_machine.effects.allowance import Allowance
    from tauraft.server.state_machine.replay.receipts import Receipts
    from tauraft.server.state_machine.runner import Runner
    from tauraft.server.state_machine.scheduler import Scheduler
    from tauraft.server.state_machine.system_commands import SystemCommands

# After this long between two entries, the cutoff of a third-party plugin moves to the present. It is longer than a
# handler may take, because slow timers could otherwise keep moving their own cutoff, and never reach it.
LONG_GAP_NS: Final = 60 * SECOND_NS


class Behind(Exception):
    """Raised for a query that must wait until the timers of ``plugin`` have fired up to ``data_ns``.

    If ``enough_ns`` is set, the query also waits for the timers of the cluster clock up to that time, but only until an
    entry with that time has been applied.
    """

    def __init__(self, plugin: str, data_ns: int, enough_ns: int | None = None) -> None:
        self.plugin, self.data_ns, self.enough_ns = plugin, data_ns, enough_ns


def why_behind(plugin: str) -> PluginSuspended:
    return PluginSuspended(
        f"{plugin} is running its overdue timers; nothing changed. Try again",
        plugin=plugin,
        retry_after=OVERDUE_RETRY_S,
    )


class Backlogs:
    """Says which calls must wait for a plugin's timers, and which times its handlers see. ``Firing`` sets the attributes."""

    def __init__(self, system: System, timers: Timers) -> None:
        self._cutoffs, self._timers = system.passes, timers
        # The plugin whose queue is firing at this moment, and its cutoff, which is stored only if it outlasts the entry.
        self.running: tuple[str, Cutoff] | None = None
        self.fired: DueTimer | None = None  # the timer of that queue whose command is running
        # By plugin in a burst: the number of timers up to which the running entry's commands may add more (SAFETY 133).
        self.timer_limits: dict[str, int] = {}

    @property
    def is_catching_up(self) -> bool:
        """Whether the running queue makes up for time in which timers could not fire."""
        return self.running is not None and self.running[1].follows_gap

    def cutoff_of(self, name: str) -> Cutoff | None:
        """Return the cutoff whose times the plugin's handlers see, if it has one."""
        if self.running is not None and self.running[0] == name:
            return self.running[1]
        found: Cutoff | None = self._cutoffs.rows.get(name)
        return found

    def must_wait(self, name: str) -> bool:
        """Return whether a command that needs this plugin would run ahead of its overdue timers."""
        return name in self._cutoffs.rows and (self.running is None or self.running[0] != name)

    def is_in_burst(self, name: str) -> bool:
        """Return whether a call that needs this plugin waits for its timers only if it reads a clock."""
        return self.fired is None and self.must_wait(name) and self._cutoffs.rows[name].is_burst

    def times_of_query(self, name: str, wall_ns: int, data_ns: int) -> tuple[int, int]:
        """Limit these times, so that a query sees none that is past a deadline of its plugin."""
        if (cutoff := self.cutoff_of(name)) is not None:
            wall_ns, data_ns = cutoff.wall_ns, cutoff.data_ns
        if (first := self._timers.on_wall.first(name, wall_ns)) is not None:
            wall_ns = first[0][0] - 1
        if (first := self._timers.on_data.first(name, data_ns)) is not None:
            data_ns = first[0][0] - 1
        return wall_ns, data_ns

    def advance(self, name: str, wall_ns: int, data_ns: int) -> None:
        """Move a cutoff to the times of a command that has run during its burst. Call this in an open scope."""
        self._cutoffs[name] = replace(self._cutoffs[name], wall_ns=wall_ns, data_ns=data_ns)

    def wall_was_set_back(self, wall_ns: int) -> None:
        """Set the cutoffs back too, so that no timer fires ahead of the corrected clock. Call this in an open scope."""
        for name, cutoff in list(self._cutoffs.items()):
            self._cutoffs[name] = replace(cutoff, wall_ns=min(cutoff.wall_ns, wall_ns), burst_start=None)


class Firing:
    """Decides which due timers an entry fires, and when the commands that waited for them run."""

    def __init__(
        self, runner: Runner, scheduler: Scheduler, receipts: Receipts, system_commands: SystemCommands
    ) -> None:
        self._runner, self._scheduler, self._receipts = runner, scheduler, receipts
        self._system_commands = system_commands
        state = self._state = runner.state
        self._system, self._tables = state.system, state.tables
        self._timers, self._backlogs = state.timers, state.backlogs

    def fire(self, count: int, elapsed_ns: int, has_receipt: bool, allowance: Allowance | None) -> None:
        """Fire the shared timers, and up to ``count`` of each plugin's own. The last entry was ``elapsed_ns`` earlier."""
        runner, state = self._runner, self._state
        self._fire_shared(has_receipt, allowance)
        if state.level < levels.QUEUES_BY_PLUGIN:
            return
        names = self._timers.plugins_behind(state.wall_ns, state.data_ns)
        for name in names:
            if name in self._system.passes.rows:
                if elapsed_ns > (GAP_NS if is_bundled(name) else LONG_GAP_NS):
                    self._store(name, self._new_cutoff(name))
            elif self._system.waiting_commands.rows:
                self._store(name, self._new_cutoff(name))  # a command that has waited for another plugin may need this
        if allowance is not None:
            allowance.begin_plugin_queues()
        # The plugins take turns at being first, because a slow one may use up the entry's time.
        first = runner.context.index % len(names) if names else 0
        for name in names[first:] + names[:first]:
            self._run_queue(name, count, allowance)

    def end_bursts(self) -> None:
        """Make all commands wait for their plugin's overdue timers again. Call this after an outage."""
        for name, cutoff in list(self._system.passes.items()):
            self._store(name, replace(cutoff, burst_start=None))

    def keep_up(self, count: int) -> None:
        """Fire ``count`` more timers of each plugin that does not delay its commands, which have just set that many."""
        for name in list(self._system.passes.rows):
            if self._runner.checks_deadlines(name):
                self._run_queue(name, count, None, runs_commands=False)

    def _fire_shared(self, has_receipt: bool, allowance: Allowance | None) -> None:
        state, tables = self._state, self._tables
        is_plain = partial(is_plain_timer, state.sessions, state.now_ns)
        may_fire = is_plain if self._runner.monitor.is_in_plain_entry else None
        for _ in range(MAX_FIRED_PER_ENTRY):
            if allowance is not None and may_fire is None and not allowance.may_fire():
                may_fire = is_plain
            tables.begin()
            tables.writer = SYSTEM
            timer = self._timers.take_due("cluster", state.now_ns, may_fire) or take_shared_wall_timer(state)
            tables.commit()
            if timer is None:
                break
            if allowance is not None:
                allowance.firing(timer.payload)
            if has_receipt:
                self._receipts.begin_timer(timer.fsm, timer.key)
            self._run(timer)
        if allowance is not None and may_fire is not None and self._timers.is_shared_due(state.now_ns):
            allowance.leave_timers()

    def _run_queue(self, name: str, count: int, allowance: Allowance | None, *, runs_commands: bool = True) -> None:
        """Take up to ``count`` steps: fire a plugin's timers up to its cutoff, and then run the commands from before it."""
        state, timers, backlogs = self._state, self._timers, self._backlogs
        cutoff: Cutoff | None = self._system.passes.get(name) or self._new_cutoff(name)
        fired, due = 0, None
        while cutoff is not None:
            backlogs.running = name, cutoff
            if (due := timers.first_due(name, cutoff.wall_ns, cutoff.data_ns)) is not None:
                is_plain = is_plain_timer(state.sessions, state.now_ns, due.row)
                if count <= 0 or not (is_plain or self._may_run_any_code(due.row.payload, allowance)):
                    break
                if not self._fire(due):
                    break
                fired += 1
            elif (waiting := self._first_waiting(name)) is not None and waiting[0][1] <= cutoff.revision:
                payload = self._scheduler.payload_of(waiting[1])
                if count <= 0 or not runs_commands or not self._may_run_any_code(payload, allowance):
                    break
                self._runner.in_own_scope(partial(self._system.waiting_commands.pop, waiting[0]))
                self._scheduler.run_postponed_command(waiting[1])
            else:
                is_behind = waiting is not None or timers.first_due(name, state.wall_ns, state.data_ns) is not None
                cutoff = self._new_cutoff(name, continues_burst=cutoff.is_burst) if is_behind else None
                continue
            count -= 1
        backlogs.running = None
        if cutoff is not None and cutoff.burst_start is not None:
            backlogs.timer_limits[name] = timers.count_of(name) + fired // 2
            # Other commands could move the cutoff for as long as further timers become due, and starve one that waits.
            if due is not None and self._first_waiting(name) and not timers.first_due(name, *cutoff.burst_start):
                cutoff = replace(cutoff, burst_start=None)
        self._store(name, cutoff)

    def _fire(self, due: DueTimer) -> bool:
        """Fire a timer of a plugin's queue. Return False if it stays, because it needs a plugin with an earlier one."""
        runner, tables, timer = self._runner, self._tables, due.row
        place = self._system.timer_places[timer.fsm, timer.key]
        tables.begin()
        tables.writer = SYSTEM
        self._timers.cancel(timer.fsm, timer.key)
        tables.commit()
        self._backlogs.fired, runner.awaited_plugin = due, ""
        self._run(timer)
        self._backlogs.fired = None
        if not runner.awaited_plugin or runner.awaits_cluster_clock:
            return True
        runner.in_own_scope(partial(self._timers.put_back, place, timer))
        return False

    def _may_run_any_code(self, payload: bytes, allowance: Allowance | None) -> bool:
        if allowance is None:
            return not self._runner.monitor.is_in_plain_entry
        allowance.guard.payload = payload
        return allowance.may_fire()

    def _first_waiting(self, name: str) -> tuple[tuple[str, int], PostponedCommand] | None:
        return next(self._system.waiting_commands.under(name), None)

    def _new_cutoff(self, name: str, *, continues_burst: bool = False) -> Cutoff:
        state = self._state
        first = self._timers.first_due(name, state.wall_ns, state.data_ns)
        follows_gap = first is not None and state.wall_ns - first.wall_ns > GAP_NS
        # The timers that have become due during a long burst are late too, but not because of an outage.
        is_burst = continues_burst or not (follows_gap or is_bundled(name) or state.level < levels.SERVES_BURSTS)
        times_ns = state.wall_ns, state.data_ns
        return Cutoff(*times_ns, state.revision, follows_gap, times_ns if is_burst else None)

    def _store(self, name: str, cutoff: Cutoff | None) -> None:
        cutoffs = self._system.passes
        if cutoffs.get(name) != cutoff:
            change = partial(cutoffs.pop, name) if cutoff is None else partial(cutoffs.__setitem__, name, cutoff)
            self._runner.in_own_scope(change)

    def _run(self, timer: TimerRow) -> None:
        runner = self._runner
        message = runner.decode_stored(timer.payload)
        if (
            message is not None
            and message.fsm == SYSTEM
            and not (type(message) in STRUCTURAL and self._state.recordings)  # only a faulty plugin sets such a timer
            and runner.why_suspended(timer.fsm) is None
        ):
            self._system_commands.run(message)
        else:
            self._scheduler.run_timer(timer, message)
