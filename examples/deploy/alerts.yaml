# Alert rules for Prometheus. List this file under rule_files in the Prometheus configuration.
# docs/reference/metrics.md describes each metric. The thresholds are starting points that you can adjust.
#
# If the scrape targets have their own "namespace" label, as in Kubernetes, scrape them with honor_labels: true.

groups:
  - name: tauraft
    rules:
      - alert: TauraftNoLeader
        expr: max by (namespace) (tauraft_has_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.namespace }} has no leader, so writes fail"
          description: "Start the missing voters, which `tauraft doctor` lists."
      # The second condition also finds clusters that cannot reach each other. It assumes that each node is scraped once.
      - alert: TauraftSplitCluster
        expr: max by (namespace) (tauraft_rival_clusters) > 0 or sum by (namespace) (tauraft_is_leader) > 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Several clusters serve {{ $labels.namespace }}, so a lock can have two holders"
          description: "Run `tauraft status` on each node, and keep one cluster as docs/operations/recovery.md describes."
      - alert: TauraftBackupProblem
        expr: max by (namespace) (tauraft_backup_problems) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The backups of {{ $labels.namespace }} are failing, or show that writes are missing"
          description: "`tauraft doctor` names the cause."
      - alert: TauraftNextFailureStops
        expr: >-
          max by (namespace) (tauraft_failures_tolerated) == 0 and max by (namespace) (tauraft_voters) > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.namespace }} loses its quorum if one more voter fails"
          description: "Do not stop any other voter. `tauraft members` shows which ones are not healthy."
      - alert: TauraftSuspended
        expr: tauraft_is_suspended == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} accepts no commands for {{ $labels.namespace }}"
          description: "Its disk is full, or it lacks a plugin. Run `tauraft status` on that node to see which."
      - alert: TauraftBehind
        expr: tauraft_is_ready == 0 and tauraft_has_leader == 1 and tauraft_is_suspended == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is behind the leader of {{ $labels.namespace }}"
          description: "Run `tauraft status` on that node to see the cause and the lag."
      # The leader reports this metric, so the alert also fires for a member that cannot be scraped. The aggregation
      # keeps it firing when the leader changes.
      - alert: TauraftMemberUnhealthy
        expr: max by (namespace, host, peer) (tauraft_member_health{state="healthy"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The member of {{ $labels.namespace }} on {{ $labels.host }} is not healthy"
          description: "`tauraft members` shows its state, and `tauraft doctor` suggests a remedy."
      - alert: TauraftLeaderChanges
        expr: max by (namespace) (increase(tauraft_leader_changes_total[15m])) > 3
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.namespace }} changes frequently"
          description: "Run `tauraft doctor`, and check the disks and the network between the members."
      - alert: TauraftSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (namespace, instance, le) (rate(tauraft_log_fsync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} needs {{ $value | humanizeDuration }} to make a write durable"
      - alert: TauraftProposalsFail
        expr: sum by (namespace) (rate(tauraft_proposals_failed_total[5m])) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Commands to {{ $labels.namespace }} are being refused or dropped, and clients have to retry them"
      - alert: TauraftEngineLate
        expr: tauraft_loop_lag_seconds > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "tauraft's event loop on {{ $labels.instance }} is lagging"
          description: "The process or its host is overloaded. Consider running the node in its own process, with `tauraft up`."
      - alert: TauraftQuotaNearlyUsed
        expr: max by (namespace) (tauraft_quota_used_bytes / tauraft_quota_limit_bytes) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The state of {{ $labels.namespace }} uses {{ $value | humanizePercentage }} of its quota"
          description: "`tauraft quota` shows which tables use the space."
      - alert: TauraftQuotaUsedUp
        expr: max by (namespace) (tauraft_quota_used_bytes / tauraft_quota_limit_bytes) > 0.95
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.namespace }} refuses, or is about to refuse, writes that add data"
          description: "Delete data, or raise the quota with `tauraft set-quota`."
      - alert: TauraftStateOutgrowsMemory
        expr: >-
          tauraft_quota_used_bytes / tauraft_quota_capacity_bytes > 0.8
          unless tauraft_quota_limit_bytes <= tauraft_quota_capacity_bytes
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The state of {{ $labels.namespace }} is becoming too large for the memory of {{ $labels.instance }}"
          description: "No quota protects this member. Give it more memory, or run `tauraft set-quota`."
      - alert: TauraftDeadItems
        expr: max by (namespace, queue) (tauraft_queue_items{state="dead"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} items of the queue {{ $labels.queue }} are dead-lettered"
          description: "`tauraft queue dead` lists them with the reason, and `tauraft queue redrive` requeues them."
      - alert: TauraftQueueWaits
        expr: max by (namespace, queue) (tauraft_queue_oldest_seconds) > 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "An item of the queue {{ $labels.queue }} is {{ $value | humanizeDuration }} old"
      # In these alerts, the label "cron" is a job's name, or the name of a function that many schedules share. This one
      # keeps firing until the job succeeds or is deleted. A job that is only slower than its schedule does not count.
      - alert: TauraftCronFails
        expr: max by (namespace, cron) (tauraft_cron_failing_jobs) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cron job {{ $labels.cron }} is not succeeding"
          description: "A run failed, timed out, was cut off or was skipped. `tauraft doctor` names the jobs and the causes."
      - alert: TauraftCronWaits
        expr: max by (namespace, cron) (tauraft_cron_waiting_jobs) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The cron job {{ $labels.cron }} is due, but no process takes it"
          description: "Start the program that declares it, or add processes if all of them are busy."
      # A frequent job that hangs soon shows in its skipped runs. A daily or one-off job shows only in its running time.
      - alert: TauraftCronFallsBehind
        expr: max by (namespace, cron) (tauraft_cron_failures_since_success) >= 10
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} runs of the cron job {{ $labels.cron }} in a row were skipped or failed"
          description: "If an earlier run hangs, end it with `tauraft cron cancel`, and give the job a timeout."
      - alert: TauraftCronHangs
        expr: time() - min by (namespace, cron) (tauraft_cron_running_since_timestamp_seconds) > 6 * 3600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The cron job {{ $labels.cron }} has been running for {{ $value | humanizeDuration }}"
          description: "If it hangs, end it with `tauraft cron cancel`, and give the job a timeout."
