"""Declares tauraft's own metrics, for the HELP lines of ``/metrics`` and the tables of docs/reference/metrics.md."""

from __future__ import annotations

from typing import Final, Literal, NamedTuple


class Metric(NamedTuple):
    """One metric. ``labels`` leaves out ``namespace``, and a histogram's ``le``."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()


# No text has a digit, because a script that searches for a name and a value would take the line for a sample.
BY_TOPIC: Final = {
    "health": (
        Metric("tauraft_has_leader", "gauge", "Whether this node knows a leader."),
        Metric("tauraft_is_leader", "gauge", "Whether this node is the leader."),
        Metric("tauraft_leader_changes_total", "counter", "Leader changes."),
        Metric("tauraft_term", "counter", "The Raft term."),
        Metric("tauraft_voters", "gauge", "Members that vote."),
        Metric("tauraft_learners", "gauge", "Members that do not vote."),
        Metric("tauraft_failures_tolerated", "gauge", "How many more voters can fail without stopping writes."),
        Metric("tauraft_is_ready", "gauge", "Whether /readyz reports this node as ready."),
        Metric("tauraft_is_copying_history", "gauge", "Whether this member is copying SQL history from others."),
        Metric(
            "tauraft_is_suspended",
            "gauge",
            "Whether a full disk or a missing plugin keeps this node from accepting commands.",
        ),
        Metric("tauraft_health", "gauge", "Whether this node is in each health state.", ("state",)),
        Metric("tauraft_lag_bytes", "gauge", "The size of the log entries that this node has yet to store or apply."),
        Metric("tauraft_lag_seconds", "gauge", "The age of the log entries that this node has yet to store or apply."),
        Metric(
            "tauraft_member_health",
            "gauge",
            "On the leader: whether each member is in each health state.",
            ("peer", "host", "state"),
        ),
        Metric(
            "tauraft_member_lag_bytes",
            "gauge",
            "On the leader: the size of the log entries that each member has yet to store or apply.",
            ("peer", "host"),
        ),
        Metric(
            "tauraft_member_lag_seconds",
            "gauge",
            "On the leader: the age of the log entries that each member has yet to store or apply.",
            ("peer", "host"),
        ),
        Metric("tauraft_warnings", "gauge", "Warnings in tauraft status."),
        Metric(
            "tauraft_rival_clusters",
            "gauge",
            "Other clusters with this namespace and with data, met in the last ten minutes.",
        ),
    ),
    "replication": (
        Metric("tauraft_commit_index", "counter", "The last log entry committed."),
        Metric("tauraft_applied_index", "counter", "The last log entry applied on this node."),
        Metric("tauraft_entries_behind", "gauge", "The leader's log entries not yet applied here."),
        Metric("tauraft_revision", "counter", "The current revision, which can rise by more than one for a command."),
        Metric("tauraft_proposals_pending", "gauge", "On the leader: commands waiting to be committed."),
        Metric(
            "tauraft_proposals_failed_total",
            "counter",
            "Commands that clients had to retry, because this node was overloaded or had no leader.",
        ),
        Metric("tauraft_log_fsync_seconds", "histogram", "The time to make log entries durable."),
        Metric(
            "tauraft_peer_round_trip_seconds",
            "gauge",
            "On the leader: the last heartbeat's round-trip time.",
            ("peer", "host"),
        ),
        Metric("tauraft_snapshot_seconds", "histogram", "The time to take a snapshot, during which commands continue."),
    ),
    "state": (
        Metric("tauraft_state_rows", "gauge", "Rows in the state."),
        Metric("tauraft_state_bytes", "gauge", "The size of this node's newest snapshot, or zero before the first."),
        Metric("tauraft_quota_used_bytes", "gauge", "The size of the state, as the quota counts it."),
        Metric("tauraft_quota_limit_bytes", "gauge", "The quota, if there is one."),
        Metric("tauraft_quota_capacity_bytes", "gauge", "The largest state that this node's memory can safely hold."),
        Metric(
            "tauraft_quota_refusals_total",
            "counter",
            "QuotaExceeded errors in the whole cluster since this node started.",
        ),
        Metric("tauraft_plugin_used_bytes", "gauge", "The size of each plugin's tables.", ("plugin",)),
        Metric(
            "tauraft_migration_progress_ratio", "gauge", "The progress of a migration from zero to one.", ("plugin",)
        ),
    ),
    "backups": (
        Metric("tauraft_backup_problems", "gauge", "This node's current warnings about backups."),
        Metric("tauraft_backup_failures_total", "counter", "This node's failed attempts to use the backup storage."),
        Metric("tauraft_backup_age_seconds", "gauge", "The age of the cluster's newest backup."),
    ),
    "primitives": (
        Metric("tauraft_sessions", "gauge", "Open client sessions."),
        Metric("tauraft_request_ids", "gauge", "Request ids of the JSON API that the cluster remembers."),
        Metric("tauraft_locks_held", "gauge", "Locks that are held."),
        Metric("tauraft_lock_waiters", "gauge", "Callers waiting for a lock."),
        Metric("tauraft_lock_wait_seconds", "gauge", "The longest current wait for a lock."),
        Metric("tauraft_queue_items", "gauge", "Items in each queue and state.", ("queue", "state")),
        Metric(
            "tauraft_queue_oldest_seconds", "gauge", "The age of the oldest item that is not dead-lettered.", ("queue",)
        ),
    ),
    "http": (
        Metric(
            "tauraft_http_request_seconds",
            "histogram",
            "The duration of requests to the JSON API.",
            ("route", "method", "status"),
        ),
    ),
    "cron": (
        Metric(
            "tauraft_cron_last_success_timestamp_seconds",
            "gauge",
            "When the cron job last succeeded, or zero if it never has.",
            ("cron",),
        ),
        Metric(
            "tauraft_cron_failures_since_success",
            "gauge",
            "Runs that failed, timed out, were cut off or were skipped since the last success.",
            ("cron",),
        ),
        Metric(
            "tauraft_cron_failures_total",
            "counter",
            "Runs that failed, timed out, were cut off or were skipped, including retried attempts.",
            ("cron",),
        ),
        Metric(
            "tauraft_cron_failing_jobs", "gauge", "Cron jobs with a bad outcome since their last success.", ("cron",)
        ),
        Metric("tauraft_cron_waiting_jobs", "gauge", "Cron jobs with a due run that no process has taken.", ("cron",)),
        Metric(
            "tauraft_cron_running_since_timestamp_seconds",
            "gauge",
            "When the oldest current run of the cron job started.",
            ("cron",),
        ),
    ),
    "plugins": (
        Metric("tauraft_loop_lag_seconds", "gauge", "The worst recent delay of tauraft's background thread."),
        Metric("tauraft_hook_failures_total", "counter", "Exceptions in plugins' hooks and discovery methods."),
        Metric("tauraft_timers", "gauge", "The pending timers of a third-party plugin.", ("plugin",)),
        Metric(
            "tauraft_timers_failed",
            "gauge",
            "The timers of a third-party plugin that are kept until a deployment.",
            ("plugin",),
        ),
        Metric(
            "tauraft_slow_handler_calls_total",
            "counter",
            "Handler calls that took over a quarter of a second.",
            ("plugin", "handler"),
        ),
        Metric(
            "tauraft_slow_handler_longest_seconds",
            "gauge",
            "The longest slow handler call since this node started.",
            ("plugin", "handler"),
        ),
        Metric("tauraft_measurements_left_out", "gauge", "Whether a plugin exceeds its limit on samples.", ("plugin",)),
    ),
}
METRICS: Final = {metric.name: metric for metrics in BY_TOPIC.values() for metric in metrics}
HELP: Final = {name: metric.help for name, metric in METRICS.items()}
