# For `promtool test rules`: metric series of two clusters, and the alerts that they must trigger.

rule_files: [../../examples/deploy/alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'tauraft_has_leader{namespace="/raft/a",instance="1"}', values: '1 1 0x20'}
      - {series: 'tauraft_has_leader{namespace="/raft/a",instance="2"}', values: '1 1 0x20'}
      - {series: 'tauraft_has_leader{namespace="/raft/b",instance="1"}', values: '1x20'}
      - {series: 'tauraft_failures_tolerated{namespace="/raft/a",instance="1"}', values: '1 1 0x20'}
      - {series: 'tauraft_voters{namespace="/raft/a",instance="1"}', values: '3x22'}
      - {series: 'tauraft_voters{namespace="/raft/b",instance="1"}', values: '1x22'}
      - {series: 'tauraft_failures_tolerated{namespace="/raft/b",instance="1"}', values: '0x22'}
      - {series: 'tauraft_leader_changes_total{namespace="/raft/a",instance="1"}', values: '1+1x22'}
      - {series: 'tauraft_log_fsync_seconds_bucket{namespace="/raft/a",instance="1",le="0.01"}', values: '0x30'}
      - {series: 'tauraft_log_fsync_seconds_bucket{namespace="/raft/a",instance="1",le="0.5"}', values: '0+10x30'}
      - {series: 'tauraft_log_fsync_seconds_bucket{namespace="/raft/a",instance="1",le="+Inf"}', values: '0+10x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TauraftNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, namespace: /raft/a}
            exp_annotations:
              summary: "/raft/a has no leader, so writes fail"
              description: "Start the missing voters, which `tauraft doctor` lists."
      - eval_time: 10m
        alertname: TauraftNextFailureStops
        exp_alerts:
          - exp_labels: {severity: warning, namespace: /raft/a}
            exp_annotations:
              summary: "/raft/a loses its quorum if one more voter fails"
              description: "Do not stop any other voter. `tauraft members` shows which ones are not healthy."
      - eval_time: 16m
        alertname: TauraftSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, namespace: /raft/a, instance: "1"}
            exp_annotations:
              summary: "The disk of 1 needs 495.1ms to make a write durable"
  # Member c is never healthy, although the leader changes. Member b restarts and catches up.
  - interval: 1m
    input_series:
      - {series: 'tauraft_member_health{namespace="/raft/a",instance="1",host="c",peer="C",state="healthy"}', values: '0 0 0 stale'}
      - {series: 'tauraft_member_health{namespace="/raft/a",instance="2",host="c",peer="C",state="healthy"}', values: '_ _ _ 0x9'}
      - {series: 'tauraft_member_health{namespace="/raft/a",instance="2",host="b",peer="B",state="healthy"}', values: '1x3 0 0 0 1x5'}
      - {series: 'tauraft_is_ready{namespace="/raft/a",instance="3"}', values: '0x12'}
      - {series: 'tauraft_has_leader{namespace="/raft/a",instance="3"}', values: '1x12'}
      - {series: 'tauraft_is_suspended{namespace="/raft/a",instance="3"}', values: '0x12'}
    alert_rule_test:
      - eval_time: 6m
        alertname: TauraftMemberUnhealthy
        exp_alerts:
          - exp_labels: {severity: warning, namespace: /raft/a, host: c, peer: C}
            exp_annotations:
              summary: "The member of /raft/a on c is not healthy"
              description: "`tauraft members` shows its state, and `tauraft doctor` suggests a remedy."
      - eval_time: 6m
        alertname: TauraftBehind
        exp_alerts:
          - exp_labels: {severity: warning, namespace: /raft/a, instance: "3"}
            exp_annotations:
              summary: "3 is behind the leader of /raft/a"
              description: "Run `tauraft status` on that node to see the cause and the lag."
  # The clusters a and b are split. In c, only the leader changes, and one backup fails.
  - interval: 1m
    input_series:
      - {series: 'tauraft_rival_clusters{namespace="/raft/a",instance="1"}', values: '1x10'}
      - {series: 'tauraft_is_leader{namespace="/raft/b",instance="1"}', values: '1x10'}
      - {series: 'tauraft_is_leader{namespace="/raft/b",instance="2"}', values: '1x10'}
      - {series: 'tauraft_rival_clusters{namespace="/raft/c",instance="1"}', values: '0x10'}
      - {series: 'tauraft_is_leader{namespace="/raft/c",instance="1"}', values: '1x10'}
      - {series: 'tauraft_is_leader{namespace="/raft/c",instance="2"}', values: '0x9 1'}
      - {series: 'tauraft_backup_problems{namespace="/raft/a",instance="1"}', values: '1x10'}
      - {series: 'tauraft_backup_problems{namespace="/raft/c",instance="1"}', values: '0x9 1'}
    alert_rule_test:
      - eval_time: 10m
        alertname: TauraftSplitCluster
        exp_alerts:
          - exp_labels: {severity: critical, namespace: /raft/a}
            exp_annotations:
              summary: "Several clusters serve /raft/a, so a lock can have two holders"
              description: "Run `tauraft status` on each node, and keep one cluster as docs/operations/recovery.md describes."
          - exp_labels: {severity: critical, namespace: /raft/b}
            exp_annotations:
              summary: "Several clusters serve /raft/b, so a lock can have two holders"
              description: "Run `tauraft status` on each node, and keep one cluster as docs/operations/recovery.md describes."
      - eval_time: 10m
        alertname: TauraftBackupProblem
        exp_alerts:
          - exp_labels: {severity: critical, namespace: /raft/a}
            exp_annotations:
              summary: "The backups of /raft/a are failing, or show that writes are missing"
              description: "`tauraft doctor` names the cause."
