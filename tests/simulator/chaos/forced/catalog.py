"""Lists the forced plans. Between them, they must force every mechanism in ``mechanisms.NAMES``."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from tauraft.limits import KIB
from tauraft_integrations.windows import Windows
from tests.simulator.chaos.forced import (
    cron,
    deployments,
    edits,
    effects,
    expiry,
    gaps,
    gateways,
    holds,
    links,
    members,
    queues,
    refused_upgrades,
    rollbacks,
    shortages,
    state,
    upgrades,
)
from tests.simulator.chaos.forced.script import ForcedPlan
from tests.simulator.chaos.migrations.ledger import Ledger1
from tests.simulator.chaos.plans import Plan
from tests.simulator.chaos.tally import RELEASES

_PLAIN: Final = Plan(
    replicas=3,
    other_namespaces=0,
    first_release=len(RELEASES) - 2,  # the current one
    snapshot_commands=200,
    segment_bytes=8 * KIB,
    heartbeat_s=0.2,
    think_s=1.5,
    knows_memory=False,
    delegates=False,
    idle_spell=None,
    max_voters=5,
    restores=False,
    recovers=False,
    hazards=(),
    favourites=(),
)
_PREVIOUS: Final = replace(_PLAIN, first_release=1)
_LEVEL_7: Final = replace(_PREVIOUS, is_at_level_7=True)  # every member runs the handlers of third-party plugins
_PODS: Final = replace(_PLAIN, is_orchestrated=True)
_LEDGER: Final = replace(_PLAIN, ledger_release=1)  # the steps install the later releases

_PLANS: Final = (
    ForcedPlan("returning-leader", replace(_PLAIN, heartbeat_s=0.1), (members.bring_old_leader_back,)),
    ForcedPlan(
        "rewritten-row",
        _LEVEL_7,
        (state.keep_rewriting_a_row,),
        also_forces=("shadow reloaded from a snapshot", "shadow's checkpoint compared"),
        plugins=(state.Constant,),
    ),
    ForcedPlan(
        "snapshots", replace(_PLAIN, snapshot_commands=40), (state.install_a_snapshot, state.restart_a_follower)
    ),
    ForcedPlan(
        "no-descriptors",
        replace(_PLAIN, snapshot_commands=40),
        (shortages.offer_a_snapshot, shortages.fetch_a_snapshot),
    ),
    ForcedPlan("quota", _PLAIN, (state.fill_the_quota,)),
    ForcedPlan(
        "prepared-entries",
        replace(_PLAIN, effects_stride=1),
        (
            effects.overlap_prepared_entries,
            effects.depose_a_leader_between_pieces,
            effects.grow_a_large_row,
            effects.reach_a_plugin_without_its_commands,
            effects.call_a_plugin_that_is_not_deterministic,
        ),
        plugins=(Ledger1,),
    ),
    ForcedPlan("divergence", _LEVEL_7, (state.diverge,)),
    ForcedPlan(
        "edited-plugin",
        replace(_LEVEL_7, snapshot_commands=100_000),  # a restart must replay the plugin's commands
        (edits.replay_with_fewer_revisions, edits.replay_with_another_put, edits.follow_with_fewer_revisions),
        plugins=(edits.ORIGINAL,),
    ),
    ForcedPlan(
        "stopped-member",
        replace(_LEVEL_7, snapshot_commands=100_000),
        (edits.roll_back_all_but_one, edits.roll_back_an_edit_and_an_added_plugin),
        plugins=(edits.ORIGINAL,),
    ),
    ForcedPlan(
        "corrected-watches", _LEVEL_7, (edits.watch_a_row_that_only_the_follower_has,), plugins=(edits.ORIGINAL,)
    ),
    ForcedPlan("failing-voters", replace(_PLAIN, replicas=5), (members.slow_down_the_leader, members.lose_two_of_five)),
    ForcedPlan(
        "departures",
        replace(_PLAIN, max_voters=1),
        (members.leave_beside_a_learner, members.leave_beside_a_dead_voter, members.remove_a_stopped_member),
    ),
    ForcedPlan(
        "spare-links", _PLAIN, (links.hide_a_new_leader, links.elect_an_unlinked_member, links.kill_the_clients_member)
    ),
    ForcedPlan(
        "sessions",
        _PLAIN,
        (
            links.kill_a_process_on_a_host,
            links.hold_two_locks_beyond_their_ttl,
            links.cut_off_a_holder,
            links.cut_a_host_from_the_leader,
            links.stop_a_host_until_a_keepalive_is_due,
        ),
    ),
    ForcedPlan(
        "gaps",
        _PLAIN,
        (gaps.cross_a_gap_with_recurring_timers, gaps.cross_a_gap_during_a_failover),
        plugins=(gaps.Auctions,),
    ),
    ForcedPlan("backlog", _PLAIN, (gaps.overload_cron_beside_a_plugin,), plugins=(gaps.Auctions,)),
    ForcedPlan("broken-locks", _PREVIOUS, (holds.break_locks_around_an_upgrade,)),
    ForcedPlan(
        "renewals",
        _PLAIN,
        (holds.renew_a_lease_across_a_failover, holds.renew_a_lock_behind_a_backlog, holds.confirm_grants_slowly),
    ),
    ForcedPlan(
        "boundaries",
        replace(_PLAIN, portion=1),
        (members.vote_for_the_second_candidate, holds.end_sessions_of_each_age),
    ),
    ForcedPlan("damaged-log", _PLAIN, (members.damage_a_record_that_replaced_entries,)),
    ForcedPlan("lost-vote", _PLAIN, (members.damage_the_record_of_a_vote,)),
    ForcedPlan("shrinking-quorum", replace(_PLAIN, replicas=2), (members.demote_the_other_voter_during_a_read,)),
    ForcedPlan("full-queues", _PLAIN, (holds.renew_while_other_commands_are_refused,)),
    ForcedPlan(
        "expiry",
        _PLAIN,
        (expiry.rewrite_a_key_with_its_ttl, expiry.refuse_a_hit_of_a_moving_window),
        plugins=(Windows,),
    ),
    ForcedPlan("frozen-nodes", replace(_PLAIN, freezes_nodes=True), (links.freeze_nodes_with_standbys,)),
    ForcedPlan("idle", replace(_PLAIN, other_namespaces=1), (links.read_the_time_when_idle,)),
    ForcedPlan(
        "gateways",
        replace(_PLAIN, fills_a_share=True),
        (
            gateways.repeat_a_request,
            gateways.poll_for_a_lock,
            gateways.use_a_revoked_token,
            gateways.break_a_delay,
            gateways.use_up_a_share,
            gateways.revoke_the_holders_session,
        ),
    ),
    ForcedPlan(
        "queues",
        _PLAIN,
        (
            queues.acknowledge_a_returned_item,
            queues.reuse_an_id_at_once,
            queues.overtake_an_acknowledgement,
            queues.lose_the_session_of_an_acknowledgement,
            queues.exhaust_items,
        ),
    ),
    ForcedPlan("lost-workers", _PLAIN, (queues.lose_all_workers, queues.lose_all_callbacks)),
    ForcedPlan(
        "cron",
        _PLAIN,
        (
            cron.change_a_stored_schedule,
            cron.cancel_a_run,
            cron.assign_a_run_to_an_isolated_program,
            cron.kill_the_runner_of_a_paused_job,
            cron.kill_a_program_in_its_callback,
            cron.cancel_a_run_that_waits_for_a_lock,
            cron.exceed_the_limit_of_a_function,
            cron.report_results_late,
            cron.fail_runs_during_a_close,
            cron.stall_a_voter_with_a_run,
        ),
    ),
    ForcedPlan(
        "levels",
        replace(_PLAIN, first_release=0),
        (upgrades.upgrade_twice_during_a_cron_run, upgrades.downgrade_a_follower),
    ),
    ForcedPlan("old-data", _LEVEL_7, (upgrades.upgrade_while_stopped,)),
    ForcedPlan(
        "migration-under-load",
        _LEDGER,
        (upgrades.lengthen_the_migrations, upgrades.use_the_ledger_during_a_migration, upgrades.reuse_a_label),
    ),
    ForcedPlan(
        "migration-in-order", _LEDGER, (upgrades.lengthen_the_migrations, upgrades.keep_the_order_during_a_migration)
    ),
    ForcedPlan("migration-with-ended-hold", _LEDGER, (upgrades.use_an_ended_hold_during_a_migration,)),
    ForcedPlan(
        "refused-upgrades",
        _LEDGER,
        (
            refused_upgrades.install_a_misspelt_upgrade,
            refused_upgrades.read_an_unconverted_table_after_the_trial,
            refused_upgrades.upgrade_beyond_the_quota,
        ),
    ),
    ForcedPlan(
        "plugin-rollbacks",
        _LEDGER,
        (
            upgrades.lengthen_the_migrations,
            rollbacks.roll_back_before_the_trial,
            rollbacks.roll_back_during_the_migration,
            rollbacks.roll_back_during_the_trial,
            rollbacks.roll_back_after_the_trial,
            rollbacks.upgrade_after_all,
        ),
    ),
    ForcedPlan(
        "migration-with-failover",
        replace(_LEDGER, snapshot_commands=40),
        (upgrades.lengthen_the_migrations, upgrades.fail_over_during_a_migration, upgrades.remove_old_classes),
    ),
    ForcedPlan(
        "migration-with-recovery",
        replace(_LEDGER, recovers=True),
        (upgrades.lengthen_the_migrations,),
        after_restore=(upgrades.migrate_as_the_hold_off_ends,),
        also_forces=("running survivor recovered", "migration given up by a restore"),
    ),
    ForcedPlan(
        "restore",
        replace(_PLAIN, restores=True, portion=2),
        (),
        after_restore=(state.wait_out_the_hold_off,),
        also_forces=("backup served", "cluster restored from a backup", "hold-off computed from aged sessions"),
    ),
    ForcedPlan(
        "founder-without-plugins",
        replace(_PLAIN, restores=True, snapshot_commands=100_000),  # the snapshot of the restore stays the newest
        (),
        after_restore=(members.restart_the_founder_without_plugins,),
    ),
    ForcedPlan("lost-founder", replace(_PLAIN, loses_a_founder=True), ()),
    ForcedPlan("scaling", _PODS, (deployments.scale_to_both_extremes,)),
    ForcedPlan("downtime", _PODS, (deployments.stop_a_sole_member,)),
    ForcedPlan("rollouts", _PODS, (deployments.fail_frequent_backups, deployments.roll_out_and_kill_a_voter)),
    ForcedPlan("final-backups", _PODS, (deployments.terminate_a_removed_pod, deployments.stop_all)),
    ForcedPlan("standbys", _PODS, (deployments.terminate_a_leader_with_a_standby,)),
    ForcedPlan("returning-pods", _PODS, (deployments.bring_pods_back,)),
)
FORCED_PLANS: Final = {plan.name: plan for plan in _PLANS}
