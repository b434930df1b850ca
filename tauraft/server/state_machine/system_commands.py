"""Runs the commands that replicas and the system's own timers propose, which belong to no session.

Most of them go to the part that owns their subject. Those that only write a few of the system's rows run here.
"""

from __future__ import annotations

from typing import Any

from tauraft.errors import InvalidCommand
from tauraft.fsm import Message
from tauraft.fsm.wording import worded
from tauraft.protocol.system import (
    KEPT_FOR_GOOD_S,
    AbandonUpgrade,
    Activate,
    AdaptQuota,
    Announce,
    BeginMigration,
    CatchUp,
    Close,
    ContinueMigration,
    Describe,
    Dissolve,
    EndRest,
    EvictHistory,
    ExpireSession,
    ForgetMember,
    Keep,
    KeepAlive,
    MoveTimers,
    NoteAbsence,
    Open,
    ProlongHoldOff,
    ReportMemory,
    Rest,
    Resume,
    Retire,
    RetryTimers,
    RunDeferred,
    SetQuota,
    SetWall,
    ShortenHoldOff,
    Suspend,
    Tick,
    TryVersion,
    UseToken,
    VersionTried,
    Withdraw,
)
from tauraft.server.state_machine import levels
from tauraft.server.state_machine.eviction import MAX_EVICTED, Wanted, largest_first
from tauraft.server.state_machine.hold_off import HoldOff
from tauraft.server.state_machine.manifest import PluginManifest
from tauraft.server.state_machine.replay.receipts import Difference, Receipts
from tauraft.server.state_machine.runner import Runner
from tauraft.server.state_machine.scheduler import Scheduler
from tauraft.server.state_machine.sessions.session_runner import SessionRunner
from tauraft.server.state_machine.sessions.store import SessionEvent
from tauraft.server.state_machine.sessions.withdrawals import Withdrawals
from tauraft.server.state_machine.tables import (
    Decision,
    Ending,
    MemoryRow,
    ReplicaRow,
    WallStep,
)
from tauraft.server.state_machine.timers.old_logs.moved_timers import begin_moving_timers, move_timers
from tauraft.server.state_machine.tokens import Tokens
from tauraft.server.state_machine.upgrades.activation import Activation
from tauraft.server.state_machine.upgrades.conversion import Conversion
from tauraft.util.names import SYSTEM


class SystemCommands:
    """Passes each command of ``protocol/system.py`` to the part that runs it."""

    def __init__(
        self,
        runner: Runner,
        session_runner: SessionRunner,
        withdrawals: Withdrawals,
        scheduler: Scheduler,
        hold_off: HoldOff,
        activation: Activation,
        conversion: Conversion,
        manifest: PluginManifest,
        receipts: Receipts,
    ) -> None:
        self._runner, self._session_runner, self._withdrawals = runner, session_runner, withdrawals
        self._scheduler, self._hold_off, self._receipts = scheduler, hold_off, receipts
        self._activation, self._conversion, self._manifest = activation, conversion, manifest
        self._registry, self._state, self._system = runner.registry, runner.state, runner.state.system
        self._tokens = Tokens(self._system)

    def run(self, message: Message[Any]) -> None:
        """Run a command that has no session. Raises ``InvalidCommand`` if it is not one of the system's."""
        runner, state = self._runner, self._state
        match message:
            case Open():
                self._session_runner.open(message)
            case KeepAlive():
                self._session_runner.keep_all_alive(message)
            case Rest():
                self._session_runner.rest(message)
            case EndRest():
                self._session_runner.end_rest(message)
            case Close():
                self._session_runner.end(message.session)
            case ExpireSession():
                self._session_runner.check_expiry(message.session)
            case Withdraw():
                self._withdrawals.withdraw(message)
            case RunDeferred():
                self._scheduler.run_deferred(message)
            case Activate() if message.fsm_name == SYSTEM:
                before = state.level
                self._manifest.raise_level(message.version)
                if before < levels.QUEUES_BY_PLUGIN <= state.level:
                    state.wall_ns = state.present_ns  # it is never held back again
                    begin_moving_timers(runner)
            case MoveTimers():
                move_timers(runner, message)
            case BeginMigration():
                self._conversion.begin(message)
            case ContinueMigration():
                self._conversion.proceed(message)
            case AbandonUpgrade():
                self._conversion.abandon(message)
            case Activate() if message.trial:
                if not self._conversion.finish(message) and self._receipts.difference is None:
                    what, suspects = f"the rows that the migration of {message.fsm_name} wrote", {message.fsm_name}
                    self._receipts.difference = Difference(runner.context.index, what, frozenset(suspects))
            case Activate():
                self._activation.activate(message)
            case Describe():
                self._manifest.describe(message)
            case Suspend():
                self._manifest.suspend(message)
            case Resume():
                self._manifest.resume(message)
            case Retire():
                self._manifest.retire(message)
            case TryVersion():
                self._manifest.begin_trial(message)
            case VersionTried():
                self._manifest.note_tried(message)
            case Keep():
                self._keep(message)
            case ProlongHoldOff():
                self._hold_off.prolong(message.duration_ns)
            case ShortenHoldOff():
                self._hold_off.shorten(message.duration_ns)
            case RetryTimers():
                self._manifest.note_resumed(message.resumed)
                self._scheduler.kept_timers.retry()
            case Dissolve():
                self._dissolve(message)
            case Announce():
                row = ReplicaRow.of(message)
                state.revision += 1
                runner.in_own_scope(lambda: self._note_announced(message.peer_id, row))
                self._session_runner.events.append(SessionEvent("announced", 0))
            case ForgetMember():
                runner.in_own_scope(lambda: self._system.forget_member(message.peer_id))
            case NoteAbsence():
                runner.in_own_scope(lambda: self._system.note_absence(message, state.now_ns))
            case UseToken():
                state.revision += 1
                if message.expires_s == KEPT_FOR_GOOD_S and state.level >= levels.REVOKES_TOKENS:
                    state.user_commands += 1  # the revocation of an API token is data (SAFETY 9)
                runner.in_own_scope(lambda: self._tokens.note(message, state.present_ns // 1_000_000_000))
            case SetQuota():
                runner.set_quota(message.size_bytes, message.is_automatic)
            case AdaptQuota():
                quota = self._system.quota
                is_automatic = quota is None or quota.is_automatic
                runner.set_quota(
                    message.size_bytes if quota is None or is_automatic else quota.size_bytes, is_automatic
                )
            case EvictHistory():
                self._evict_history(message)
            case ReportMemory():
                memory = MemoryRow(message.limit_bytes, max(1, message.namespaces))
                runner.in_own_scope(lambda: self._system.memory.__setitem__(message.peer_id, memory))
            case Tick():
                pass
            case SetWall():
                self._set_wall(message.wall_ns)
            case CatchUp():
                tick = self._registry.encode(Tick())
                runner.in_own_scope(lambda: state.present.begin(message.whose, message.wall_ns, tick))
            case _:
                raise InvalidCommand(worded(t"{message.tag} is not a known system command"))

    def _note_announced(self, peer_id: str, row: ReplicaRow) -> None:
        self._system.replicas[peer_id] = row
        if self._system.retired:
            self._system.forget_retired()

    def _evict_history(self, command: EvictHistory) -> None:
        runner, state = self._runner, self._state
        state.revision += 1
        excess_bytes = largest_first(state.tables, state.fsms.values()).get(command.fsm_name, 0) - command.target_bytes
        if excess_bytes > 0:
            chosen = runner.evictable(command.fsm_name, Wanted(excess_bytes, MAX_EVICTED, command.spared))
            runner.in_own_scope(lambda: runner.evict(chosen))

    def _keep(self, command: Keep) -> None:
        runner, state = self._runner, self._state
        decision, known = Decision(command.number, command.cluster_id), self._system.decisions.get(0)
        if known is not None and (decision.number, decision.cluster_id) <= (known.number, known.cluster_id):
            return
        state.revision = max(state.revision + 1, command.floor)

        def keep() -> None:
            self._system.decisions[0] = decision
            if command.raises_ids:
                self._system.raise_id_floor(state.revision)

        runner.in_own_scope(keep)

    def _dissolve(self, command: Dissolve) -> None:
        if command.decision:
            is_right = self._system.decisions.get(0) == Decision(command.decision, command.into)
        else:
            is_right = self._state.is_pristine
        if is_right:
            self._state.revision += 1
            ending = Ending(command.into, command.contacts, self._state.has_data)
            self._runner.in_own_scope(lambda: self._system.endings.__setitem__(0, ending))

    def _set_wall(self, wall_ns: int) -> None:
        runner, state = self._runner, self._state
        if wall_ns >= state.present_ns:
            return  # a duplicate proposal; the first one has already set the clock
        state.revision += 1
        step = WallStep(state.now_ns, state.present_ns, wall_ns, runner.context.proposer)
        state.wall_ns = min(state.wall_ns, wall_ns)

        def note() -> None:
            self._system.note_wall_step(state.revision, step)
            state.timers.wall_was_set_back(wall_ns)
            state.backlogs.wall_was_set_back(wall_ns)

        runner.in_own_scope(note)
