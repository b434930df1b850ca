"""Draws the options of a chaos run from its seed. ``scale.py`` draws the thresholds."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import Final, Literal, TypeAlias

from tauraft.limits import KIB
from tauraft.records import dataclass
from tests.simulator.chaos.checkers.effects import STRIDE
from tests.simulator.chaos.scale import SMALL_SEGMENT_BYTES, portion_of
from tests.simulator.chaos.tally import RELEASES

IdleSpell: TypeAlias = Literal["no client", "held lock"]

AWKWARD: Final = "send_awkward_commands"  # see ``replay/awkward_client.py``
# The percentage of runs that include each hazard. "far_member" gives one member a slow network link.
HAZARDS: Final = {
    "call_an_unruly_plugin": 30,
    "call_a_fickle_plugin": 15,
    "work_beside_a_long_wait": 8,
    "go_to_the_limits": 6,
    "let_a_crowd_expire": 10,
    "far_member": 15,
    "finish_queue_items": 30,
    AWKWARD: 8,
}
CRON_SHARE: Final = 0.22  # of the runs without an idle spell


@dataclass(frozen=True, slots=True)
class Plan:
    """The options of one run.

    Attributes:
        first_release: The index in ``tally.RELEASES`` of the release with which the members start.
        is_at_level_7: Whether the releases before the current one imitate 0.11.0, so that the members write its log.
        think_s: The longest pause of a client between two operations.
        knows_memory: Whether the members report their memory, which gives the cluster an automatic quota.
        delegates: Whether a caller with a detached session takes part.
        idle_spell: What the clients do during the run's idle spell, or None if it has no such spell.
        max_voters: The limit for automatic promotions. A low one lets a demoted member stay a learner.
        restores: Whether all disks are lost after the faults, so that the cluster is restored from a backup.
        recovers: Whether a majority is lost instead, and a running survivor is recovered. It needs several replicas.
        favourites: The faults that this run injects much more often than the others.
        backs_up: Whether the members write automatic backups, and the cluster is later restored from the newest. This
            overrides ``restores``.
        is_orchestrated: Whether an orchestrator replaces and scales the members (``orchestrator.py``).
        runs_cron: Whether programs run cron jobs (``cron_jobs.py``). Their ticks would leave no spell idle.
        ledger_release: The release of the ledger that is rolled out as the faults begin (``migrations``), or 0 if the
            run has no ledger. A restore brings two further releases.
        removes_old_classes: Whether the ledger's old classes are removed afterwards, before one more round of faults.
        freezes_nodes: Whether nodes are frozen for long, and their hosts' clients can move (``frozen_nodes.py``).
        ends_sessions: Whether an operator ends the sessions of other callers (``revocations.py``).
        revokes_tokens: Whether an operator revokes API tokens (``revoked_tokens.py``).
        ends_delays: Whether an operator ends the delays of locks (``lock_delays.py``).
        fills_a_share: Whether a token name uses up its share of a lowered number of request ids (``name_shares.py``).
        acks_in_background: Whether queue workers acknowledge without waiting (``queue_workers.py``).
        portion: Unless it is 0, sessions are cleaned up in portions of this size, and ``hoarders.py`` needs several.
        loses_a_founder: Whether one founder stays away until the others serve.
        has_small_pieces: Whether effects are cut into pieces of a few hundred bytes.
        effects_stride: The distance between the log entries whose effects are checked (``checkers/effects.py``).
    """

    replicas: int
    other_namespaces: int
    first_release: int
    snapshot_commands: int
    segment_bytes: int
    heartbeat_s: float
    think_s: float
    knows_memory: bool
    delegates: bool
    idle_spell: IdleSpell | None
    max_voters: int
    restores: bool
    recovers: bool
    hazards: tuple[str, ...]
    favourites: tuple[str, ...]
    backs_up: bool = False
    is_orchestrated: bool = False
    runs_cron: bool = False
    ledger_release: int = 0
    removes_old_classes: bool = False
    freezes_nodes: bool = False
    ends_sessions: bool = False
    revokes_tokens: bool = False
    ends_delays: bool = False
    fills_a_share: bool = False
    acks_in_background: bool = False
    portion: int = 0
    loses_a_founder: bool = False
    has_small_pieces: bool = False
    is_at_level_7: bool = False
    effects_stride: int = STRIDE

    @property
    def starts_anew(self) -> bool:
        """Whether the cluster is restored or recovered after the faults."""
        return self.backs_up or self.restores or (self.recovers and self.replicas > 1)


def draw_plan(seed: int, *, is_narrow: bool = False, hazards: Sequence[str] | None = None) -> Plan:
    """Draw a plan. A narrow one is for a run of chosen faults, and has several members but no idle spell or restore."""
    random = Random(f"plan of {seed}")
    drawn = [name for name, percent in HAZARDS.items() if random.randrange(100) < percent]
    if "far_member" in drawn:
        # Sending a snapshot of several megabytes to the far member would take longer than the whole run.
        drawn = [name for name in drawn if name != "go_to_the_limits"]
    if seed % 100 == 0 and AWKWARD not in drawn:
        drawn.append(AWKWARD)  # so that the first seed of CI has it
    chosen = tuple(drawn if hazards is None else hazards)
    spells: list[IdleSpell | None] = ["no client", "held lock", *[None] * 9]
    plan = Plan(
        replicas=3 if is_narrow else random.choices((1, 3, 5), (10, 78, 12))[0],
        other_namespaces=random.choices((0, 1, 2), (70, 26, 4))[0],
        # The awkward client tests the newest cluster level. The last release simulates a future one.
        first_release=len(RELEASES) - 2 if AWKWARD in chosen else random.randrange(len(RELEASES) - 1),
        snapshot_commands=random.choice((16, 40) if "far_member" in chosen else (16, 40, 40, 200, 1_000)),
        segment_bytes=random.choice((8, 64)) * KIB,
        heartbeat_s=random.choice((0.1, 0.2, 0.2, 0.2)),
        think_s=0.5 if is_narrow else random.choice((0.5, 1.5, 1.5, 3.0, 3.0)),
        knows_memory=random.random() < 0.5,
        delegates=random.random() < 0.4,
        idle_spell=None if is_narrow else random.choice(spells),
        restores=not is_narrow and random.random() < 0.1,
        recovers=not is_narrow and seed % 20 == 17,
        hazards=chosen,
        favourites=(
            random.choice(("", "", "bring_old_leader_back", "cut_from_leader")),
            random.choice(("", "", "", "", "leave", "lose_minority")),
            "squeeze_quota" if "finish_queue_items" in chosen else "",
        ),
        max_voters=random.choice((1, 5)),
        backs_up=not is_narrow and seed % 10 == 3,
    )
    if seed % 10 == 9 and seed > 20 and not is_narrow and hazards is None:  # guards rely on the first seeds' stories
        plan = replace(plan, ends_sessions=True, revokes_tokens=True, delegates=True, first_release=len(RELEASES) - 2)
    # A prime stride lets these runs coincide with each of the other kinds that the seed's number selects.
    if seed % 17 == 12 and seed > 20 and seed not in range(300, 320) and not is_narrow and hazards is None:
        plan = replace(plan, ends_delays=True, fills_a_share=True, first_release=len(RELEASES) - 2)
    if seed % 13 == 8 and seed > 20 and seed not in range(300, 320) and not is_narrow and hazards is None:
        plan = replace(plan, acks_in_background=True, idle_spell=None)
    if seed % 12 == 1 and plan.replicas > 1 and not is_narrow and hazards is None:
        plan = replace(plan, freezes_nodes=True, favourites=(*plan.favourites, "freeze_node"))
    if portion_of(seed) and not is_narrow and hazards is None:
        plan = replace(plan, portion=portion_of(seed), segment_bytes=SMALL_SEGMENT_BYTES)
    if seed % 7 == 5 and "go_to_the_limits" not in chosen and not is_narrow and hazards is None:
        favourites = (*plan.favourites, "depose_between_pieces")
        plan = replace(plan, has_small_pieces=True, favourites=favourites, first_release=len(RELEASES) - 2)
    if seed % 6 == 4 and not is_narrow and hazards is None:
        plan = replace(plan, is_orchestrated=True, other_namespaces=0, idle_spell=None, restores=False)
    if not is_narrow and hazards is None and plan.idle_spell is None:
        plan = _with_ledger(plan, Random(f"ledger of {seed}"))
    if not is_narrow and hazards is None and plan.idle_spell is None and random.random() < CRON_SHARE:
        # The next release of such a run brings the upgrade that users make.
        upgrade = "roll_out" if plan.first_release == 1 else ""
        return replace(plan, runs_cron=True, favourites=(*plan.favourites, upgrade))
    return plan


def _with_ledger(plan: Plan, random: Random) -> Plan:
    """Add the ledger to some plans."""
    if random.random() >= 0.42:
        return plan
    plan = replace(plan, snapshot_commands=max(40, plan.snapshot_commands))  # each portion of a migration counts
    if plan.starts_anew:
        return replace(plan, ledger_release=2)
    # A member that stays away misses the beginning of a migration, and gets a snapshot from the middle of it.
    favourites = (*plan.favourites, random.choice(("", "stay_away", "lose_disk")))
    release, removes = random.choice((2, 3, 3, 4)), random.random() < 0.4
    return replace(plan, favourites=favourites, ledger_release=release, removes_old_classes=removes)
