"""Decides which periodic maintenance a replica has to do. It is consulted at each tick.

Every replica announces its addresses and supported plugins, and takes part in trial upgrades. The leader also activates
the plugins that every voter can run, promotes learners that have caught up, replaces dead voters, removes members
that have been unreachable for a long time, and deletes the rows of former members.

This module does no I/O. Its methods ``commands`` and ``change`` read the applied state and Raft's state, and return the
commands and membership changes that are due. The replica then proposes them. A task stays due until the applied state
shows that it is done, so a lost proposal is retried.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final

from tauraft.core import Member, Membership, MembershipChange, Raft, Step, StepKind
from tauraft.fsm import Message
from tauraft.limits import SECOND_NS
from tauraft.logs import get_logger
from tauraft.machine import AWAITED, Machine, ReplicaRow, Trials, TrialState, encode_fields, judge, levels
from tauraft.names import SYSTEM
from tauraft.protocol.system import Activate, Announce, Describe, ForgetMember, Resume, TryVersion
from tauraft.records import dataclass
from tauraft.replica.health import HealthState
from tauraft.replica.health_monitor import HealthMonitor
from tauraft.replica.quota_keeper import QuotaKeeper
from tauraft.replica.replacement import DeadVoters, Domain, Replacement

_log = get_logger("tauraft.node")
REPEAT_TICKS: Final = 10  # ticks before a proposal is retried
FIRST_ACTIVATION_TICKS: Final = 50  # how long a new cluster waits for a founder that has not announced its plugins
SETTLE_TICKS: Final = 10  # how long a new leader of an existing cluster delays commands while a plugin is activated
STOPPED_ANNOUNCEMENT_TICKS: Final = 600  # how often a replica that has stopped applying repeats its announcement
RUNG_SIZES: Final = (1, 3, 5)  # voters grow 1 -> 3 -> 5, each in one joint change
STOPPED_NS: Final = 5 * SECOND_NS  # if this process was paused for this long, it restarts timing the members' silence


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """The addresses, host and disk that a replica announces to the cluster."""

    addresses: tuple[str, ...]
    host: str
    machine_id: str
    disk: str
    label: str = ""


@dataclass(frozen=True, slots=True)
class DueChange:
    """A membership change that the leader should propose.

    ``replacement`` is set if a learner replaces a dead voter. ``gone`` is set if an unreachable member is removed.
    """

    change: MembershipChange
    replacement: Replacement | None = None
    gone: Member | None = None


class Upkeep:
    """Decides which maintenance commands and membership changes one replica should propose.

    ``forget_after_s`` is how long a learner may be unreachable before the leader removes it. This keeps replaced hosts
    from remaining members forever. A value of 0 turns the removal off.

    ``max_level`` is the highest cluster level (the version of the replicated behaviour) that this member offers to run.
    The cluster cannot move to a higher level than that.
    """

    def __init__(
        self,
        me: Member,
        raft: Raft,
        machine: Machine,
        trials: Trials,
        quota_keeper: QuotaKeeper,
        health: HealthMonitor,
        whereabouts: Whereabouts,
        fields: Iterable[bytes],
        max_voters: int,
        forget_after_s: float = 0.0,
        max_level: int | None = None,
    ) -> None:
        self.whereabouts = whereabouts
        self.is_settled = False  # for a leader: its plugins are active, and commands are accepted
        self.caught_up_at = -1  # the revision at which this process finished catching up after its start
        self._me, self._raft, self._machine, self._trials = me, raft, machine, trials
        self._registry, self._health, self._quota_keeper = machine.registry, health, quota_keeper
        self._fields = encode_fields(fields)
        self._max_voters, self._forget_after_ns = max_voters, int(forget_after_s * SECOND_NS)
        self._max_level = max_level or machine.registry.newest_level
        self._ticks = self._leading_since = self._stopped_at = 0
        self._proposed_at: dict[Message[Any], int] = {}
        self._announced: tuple[ReplicaRow, Whereabouts, int] | None = None  # the last row found to be up to date
        # The inputs of the last check that found nothing to activate.
        self._none_due_at: tuple[int, Membership, bool] | None = None
        self._all_described_at: object = None  # the inputs of the last check that found no schema to store
        # (applied index, is leader) at the last check that found no schema to store.
        self._none_to_describe_at: tuple[int, bool] | None = None
        self._awaits_plugins = False
        self._dead_voters: DeadVoters | None = None  # while leading, if there are learners
        self._looked_ns = 0  # when this leader last checked for unreachable members

    def tick(self) -> None:
        self._ticks += 1

    def begin_leading(self) -> None:
        self._leading_since = self._ticks
        self._proposed_at.clear()
        self.is_settled = False
        self._dead_voters = None

    def stop_applying(self) -> None:
        self._stopped_at = self._ticks

    # Commands.

    def commands(self) -> list[Message[Any]]:
        """Return the maintenance commands to propose now.

        The same command is returned at most once per ``REPEAT_TICKS``, unless it was passed to ``not_proposed``.
        """
        row = self._machine.system.replicas.get(self._me.peer_id)
        due: list[Message[Any]] = [] if row is not None and self._announces(row) else [self.announcement()]
        self._awaits_plugins = bool(due)
        due += self._parts_in_trials()
        if self._raft.is_leader:
            activations = self._due_activations()
            self._awaits_plugins |= any(isinstance(step, Activate | Resume) for step in activations)
            due += activations
            due += self._former_members()
        descriptions = self._due_descriptions()
        self._awaits_plugins |= bool(descriptions)
        # Until an entry of this term is applied, the log may already contain these commands.
        if descriptions and self._machine.applied_term == self._raft.term:
            due += descriptions
        due += self._quota_keeper.commands()
        if not self.is_settled:
            self._awaits_plugins |= self._quota_keeper.awaits_first_quota
        return self._patiently(due) if due else due

    @property
    def needs_ticks(self) -> bool:
        """Whether the replica must keep polling ``commands`` even while the cluster is idle.

        That is so while maintenance work is unfinished, such as the activation of a plugin.
        """
        system = self._machine.system
        row = system.replicas.rows.get(self._me.peer_id)
        is_busy = self._awaits_plugins or bool(system.trials.rows) or self._quota_keeper.needs_ticks
        return is_busy or row is None or not self._announces(row)

    def commands_while_stopped(self) -> list[Message[Any]]:
        """Return the commands to propose while this replica has stopped applying entries.

        The only such command is ``Announce``, which tells the cluster this member's addresses and plugin versions. A
        stopped replica cannot see whether the command took effect, so it repeats the command at long intervals.
        """
        is_due = (self._ticks - self._stopped_at) % STOPPED_ANNOUNCEMENT_TICKS == 1
        return self._patiently([self.announcement()]) if is_due else []

    def not_proposed(self, command: Message[Any]) -> None:
        """Record that ``command`` could not be proposed, so that it is due again at the next tick."""
        self._proposed_at.pop(command, None)

    def _patiently(self, commands: list[Message[Any]]) -> list[Message[Any]]:
        self._proposed_at = {
            command: ticks for command, ticks in self._proposed_at.items() if self._ticks - ticks < REPEAT_TICKS
        }
        due = [command for command in commands if command not in self._proposed_at]
        self._proposed_at.update(dict.fromkeys(due, self._ticks))
        return due

    def _announces(self, row: ReplicaRow) -> bool:
        """Return whether ``row`` holds this replica's current details, such as its addresses and plugin versions.

        A match is cached, because this runs at every tick.
        """
        present = row, self.whereabouts, self._machine.level
        if present != self._announced:
            if row != ReplicaRow.of(self.announcement()):
                return False
            self._announced = present
        return True

    def announcement(self) -> Announce:
        at, me = self.whereabouts, self._me
        level = max(min(self._max_level, self._registry.newest_level), self._machine.level)
        supported = self._registry.supported() + levels.announced(level)
        label = at.label if self._machine.level >= levels.HAS_LABELS else ""
        return Announce(
            me.peer_id, me.incarnation, at.addresses, at.host, at.machine_id, at.disk, supported, self._fields, label,
        )  # fmt: skip

    def _parts_in_trials(self) -> Iterator[Message[Any]]:
        """Yield the commands that report this replica's results of trial upgrades (dry runs of a plugin's migration).

        Yield a request for a new trial in two cases:

        - A trial is waiting for this replica's result, but this process neither has one nor is computing one. That can
          happen after a restart.
        - A trial failed before this process started, so the cause may have been fixed since.
        """
        for name, trial in self._machine.system.trials.items():
            if not self._registry.can_run(name, trial.version, trial.digest):
                continue
            has_said = any(Member(one.peer_id, one.incarnation) == self._me for one in trial.results)
            result = self._trials.result(name, trial.number)
            verdict = judge(trial, self._voters)
            if result is not None and not has_said:
                yield result
            elif self._trials.is_under_way(name, trial.number):
                continue
            elif (verdict is TrialState.WAITS and not has_said) or (
                verdict is TrialState.FAILED and trial.number <= self.caught_up_at
            ):
                yield TryVersion(name, trial.version, trial.digest)

    @property
    def _voters(self) -> frozenset[Member]:
        membership = self._raft.membership
        return membership.voters | membership.outgoing

    def _due_activations(self) -> list[Activate | TryVersion | Resume]:
        """Return the commands that move the cluster level and the plugin versions forward.

        The cluster level is raised to the highest level that all members support. Each plugin is upgraded to the newest
        version that *every* voter can run (SAFETY 27).
        """
        has_waited = self._ticks - self._leading_since > FIRST_ACTIVATION_TICKS
        looked_at = self._machine.applied_index, self._raft.membership, has_waited
        if looked_at == self._none_due_at:
            return []
        due = [*self._due_level(), *self._due_versions(has_waited), *self._due_resumptions()]
        if not due:
            self._none_due_at = looked_at
        return due

    def _former_members(self) -> list[ForgetMember]:
        """Return a ``ForgetMember`` command for each former member that still has rows in the state.

        A former member was either removed, or belonged to the original cluster before a backup was restored.
        """
        machine = self._machine
        if machine.level < levels.FORGETS_MEMBERS:
            return []
        members = self._raft.membership.all_members() | machine.membership.all_members()
        known = machine.system.replicas.rows.keys() | machine.system.memory.rows.keys()
        return [ForgetMember(peer_id) for peer_id in sorted(known - {member.peer_id for member in members})]

    def _due_descriptions(self) -> list[Describe]:
        """Return a ``Describe`` command for each plugin whose installed schema adds something to the stored schema.

        Only the leader proposes a plugin's first schema, because every member would otherwise send the same command.
        Any member may propose an addition, because it may be the only one with the newer code.
        """
        machine, system = self._machine, self._machine.system
        checked_at = machine.applied_index, self._raft.is_leader
        if machine.level < levels.KEEPS_SCHEMAS or checked_at == self._none_to_describe_at:
            return []
        # Skip the schema comparison if the rows of both tables are unchanged, as they are after most entries.
        # ``dict.values`` is used because the tables' own ``values`` method sorts, which takes ten times as long.
        looked_at = self._raft.is_leader, [*dict.values(system.manifest.rows), *dict.values(system.schemas.rows)]
        if looked_at == self._all_described_at:
            self._none_to_describe_at = checked_at
            return []
        due = [
            command
            for name, active in system.manifest.items()
            if self._raft.is_leader or name in system.schemas
            if (command := self._registry.addition_to(name, active.version, system.schemas.get(name))) is not None
        ]
        if not due:
            self._all_described_at = looked_at
        return due

    def _due_level(self) -> list[Activate]:
        """Return a command that raises the cluster level, if all members support a higher one.

        Learners count too, because a learner that could not run the new level would stop serving its clients.
        """
        rows = [self._machine.system.replicas.get(m.peer_id) for m in self._raft.membership.all_members()]
        level = min(1 if row is None else levels.newest_of(row.supported) for row in rows)
        return [Activate(SYSTEM, level, levels.DIGEST, "tauraft")] if level > self._machine.level else []

    def _due_versions(self, has_waited: bool) -> list[Activate | TryVersion]:
        active = {name: row for name, row in self._machine.system.manifest.items() if name != SYSTEM}
        rows = [self._machine.system.replicas.get(m.peer_id) for m in self._voters]
        offers = [frozenset(row.supported) for row in rows if row is not None]
        if len(offers) < len(rows) and not (not active and has_waited and len(offers) > len(rows) // 2):
            return []
        newest: dict[str, tuple[int, bytes]] = {}
        for name, version, digest in frozenset.intersection(*offers):
            if name != SYSTEM and version > newest.get(name, (0, b""))[0] and name not in self._machine.system.retired:
                newest[name] = (version, digest)
        wanted = [
            Activate(name, version, digest, self._registry.package_of(name, version))
            for name, (version, digest) in sorted(newest.items())
            if ((found := active.get(name)) is None or found.version < version)
            and self._registry.can_run(name, version, digest)
            and (name, version) not in self._registry.flaws
        ]
        return [step for activation in wanted if (step := self._next_step(activation)) is not None]

    def _due_resumptions(self) -> list[Resume]:
        """Return a ``Resume`` command for each plugin that was suspended when a backup was restored.

        If a plugin is not installed in the process that restores a backup, the plugin's data is kept and the plugin is
        suspended. This replica could not have loaded that data without the plugin, so the plugin is installed here.
        """
        return [Resume(name) for name, active in self._machine.system.manifest.items() if active.suspended == AWAITED]

    def _next_step(self, activation: Activate) -> Activate | TryVersion | None:
        """Return the next command needed to activate a plugin version.

        If an older version is active, every voter must first pass a trial upgrade (a dry run of the migration). Return
        None if that trial is still running or has failed.
        """
        name, version, digest = activation.fsm_name, activation.version, activation.digest
        trial = self._machine.system.trials.get(name)
        if trial is not None and (trial.version, trial.digest) == (version, digest):
            return activation if judge(trial, self._voters) is TrialState.PASSED else None
        return TryVersion(name, version, digest) if name in self._machine.system.manifest else activation

    def settles(self) -> bool:
        """Return True at the moment when a new leader becomes ready for client commands, and False before and after.

        Client commands are held back until the plugins are active, because they would otherwise be refused for a
        missing plugin. In a new cluster, this wait has no time limit. In an existing cluster, it lasts at most
        ``SETTLE_TICKS``, so that an activation that keeps failing cannot block clients forever.

        Call this after ``self.commands()``.
        """
        machine = self._machine
        if self.is_settled or (not machine.active_fsms() and not machine.system.trials and self._registry.supported()):
            return False
        self.is_settled = not self._awaits_plugins or self._ticks - self._leading_since > SETTLE_TICKS
        return self.is_settled

    # Membership changes, for a leader.

    def change(self, now_ns: int) -> DueChange | None:
        """Return the membership change that is due, if any. Call ``has_begun`` after proposing it."""
        raft = self._raft
        membership = raft.membership
        if not membership.learners:
            # Without a learner no voter can be replaced, so silence is only timed once a learner exists.
            self._dead_voters = None
            return None
        health = self._health.members()
        looked_ns, self._looked_ns = self._looked_ns, now_ns
        if self._dead_voters is None or now_ns - looked_ns > STOPPED_NS:
            self._dead_voters = DeadVoters(now_ns)
        for member, seen in health.items():
            # A voter that answers but stores nothing counts as dead. A learner counts as dead only if it does not
            # answer at all.
            if seen.is_progressing or (member in membership.learners and seen.state is not HealthState.UNREACHABLE):
                self._dead_voters.heard(member, self._health.last_heard_ns(member))
        if membership.is_joint or raft.has_pending_change:
            return None
        caught_up = [member for member in sorted(membership.learners) if self._may_vote(member)]
        caught_up.sort(key=lambda member: health[member].state is not HealthState.HEALTHY)  # slow disks come last
        return (
            self._promotion(membership, caught_up)
            or self._replacement(now_ns, membership, caught_up)
            or self._removal(now_ns, membership)
        )

    def _promotion(self, membership: Membership, caught_up: list[Member]) -> DueChange | None:
        """Return a change that promotes caught-up learners to reach the next odd number of voters, if there are enough.

        An even number of voters would need a larger majority without tolerating more failures.
        """
        voters = len(membership.voters)
        for size in RUNG_SIZES:
            if voters < size <= self._max_voters and voters + len(caught_up) >= size:
                return DueChange(
                    MembershipChange(tuple(Step(StepKind.ADD_VOTER, m) for m in caught_up[: size - voters]))
                )
        return None

    def _replacement(self, now_ns: int, membership: Membership, caught_up: list[Member]) -> DueChange | None:
        """Return a change in which a learner replaces a voter that has been silent or stuck for 30 s (SAFETY 26)."""
        assert self._dead_voters is not None
        found = self._dead_voters.choose(now_ns, self._me, membership.voters, caught_up, self._domain_of)
        if found is None:
            return None
        steps = (Step(StepKind.ADD_VOTER, found.by), Step(StepKind.ADD_LEARNER, found.dead))
        return DueChange(MembershipChange(steps), found)

    def _removal(self, now_ns: int, membership: Membership) -> DueChange | None:
        assert self._dead_voters is not None
        silent = [(self._dead_voters.heard_ns(member), member) for member in membership.learners if member != self._me]
        if not self._forget_after_ns or not silent or now_ns - min(silent)[0] < self._forget_after_ns:
            return None
        _, gone = min(silent)
        return DueChange(MembershipChange((Step(StepKind.REMOVE, gone),)), gone=gone)

    def has_begun(self, due: DueChange, now_ns: int) -> None:
        if due.gone is not None:
            _log.warning(
                "removed member %s, which was unreachable for %.0f hours; it will rejoin if it is restarted",
                due.gone.peer_id,
                self._forget_after_ns / SECOND_NS / 3600,
            )
        found = due.replacement
        if found is not None and self._dead_voters is not None:
            self._dead_voters.replaced(now_ns)
            _log.warning(
                "voter %s is unreachable or stores nothing: %s votes in its place", found.dead.peer_id, found.by.peer_id
            )

    def _domain_of(self, member: Member) -> Domain:
        row = self._machine.system.replicas.get(member.peer_id)
        return (member.peer_id, "") if row is None else (row.machine_id, row.disk)

    def _may_vote(self, member: Member) -> bool:
        return (
            self._health.is_stable(member)
            and member.peer_id not in self._machine.system.lasting_learners
            and self.runs_all(member)
        )

    def runs_all(self, member: Member) -> bool:
        """Return whether ``member`` supports the active version of every plugin.

        A member that lacks a plugin can vote but cannot lead.
        """
        row = self._machine.system.replicas.get(member.peer_id)
        return row is not None and all(
            (name, active.version, active.digest) in row.supported
            for name, active in self._machine.system.manifest.items()
        )
