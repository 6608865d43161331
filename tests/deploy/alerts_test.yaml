# For `promtool test rules`: each alert fires for its cause, and none for a healthy cluster.
rule_files:
  - ../../deploy/prometheus/alerts.yaml

evaluation_interval: 1m

tests:
  - name: healthy cluster
    interval: 1m
    input_series:
      - {series: 'up{job="crdtmem", instance="eu"}', values: "1x30"}
      - {series: 'up{job="crdtmem", instance="us"}', values: "1x30"}
      - {series: 'crdtmem_state_digest{job="crdtmem", instance="eu"}', values: "7x30"}
      - {series: 'crdtmem_state_digest{job="crdtmem", instance="us"}', values: "7x30"}
      - {series: 'crdtmem_replication_backlog_changes{job="crdtmem", instance="eu", peer="us"}', values: "0x30"}
      - {series: 'crdtmem_replication_lag_seconds{job="crdtmem", instance="eu", peer="us"}', values: "2x30"}
      - {series: 'crdtmem_disk_free_bytes{job="crdtmem", instance="eu"}', values: "50x30"}
      - {series: 'crdtmem_disk_total_bytes{job="crdtmem", instance="eu"}', values: "100x30"}
      - {series: 'crdtmem_memory_bytes{job="crdtmem", instance="eu"}', values: "50x30"}
      - {series: 'crdtmem_memory_limit_bytes{job="crdtmem", instance="eu"}', values: "100x30"}
    promql_expr_test:
      - expr: count(ALERTS) or vector(0)
        eval_time: 29m
        exp_samples: [{labels: "{}", value: 0}]

  - name: digests differ while nodes write, and after they have ended
    interval: 1m
    input_series:
      - {series: 'crdtmem_state_digest{job="crdtmem", instance="eu"}', values: "1+1x30 31x30"}
      - {series: 'crdtmem_state_digest{job="crdtmem", instance="us"}', values: "2+1x30 32x30"}
      - {series: 'crdtmem_replication_backlog_changes{job="crdtmem", instance="eu", peer="us"}', values: "0x60"}
    alert_rule_test:
      - {alertname: CrdtmemDigestsDiffer, eval_time: 30m, exp_alerts: []}
      - alertname: CrdtmemDigestsDiffer
        eval_time: 50m
        exp_alerts:
          - exp_labels: {severity: page, job: crdtmem}
            exp_annotations:
              summary: "Nodes of crdtmem hold different states, though none lags"
              runbook_url: deploy/runbook.md#alerts

  - name: memory grows until the node refuses writes, and takes them again for moments
    interval: 1m
    input_series:
      - {series: 'crdtmem_memory_bytes{job="crdtmem", instance="eu"}', values: "60x9 72x9 86 76 86 76x10"}
      - {series: 'crdtmem_memory_limit_bytes{job="crdtmem", instance="eu"}', values: "100x40"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="memory", severity="warning", subject=""}', values: "_x9 1x9 _ 1 _ 1x10"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="memory", severity="critical", subject=""}', values: "_x19 1 _ 1"}
    promql_expr_test:
      - {expr: 'count by (alertname) (ALERTS{alertstate="firing"})', eval_time: 9m, exp_samples: []}
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples: [{labels: '{alertname="CrdtmemMemoryHigh"}', value: 1}]
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="CrdtmemMemoryHigh"}', value: 1}
          - {labels: '{alertname="CrdtmemWritesRefused"}', value: 1}

  - name: a region is lost, and one member of another region
    interval: 1m
    input_series:
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="region_lost", subject="us"}', values: "1x30"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_dead", subject="us/a"}', values: "1x30"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_dead", subject="us/b"}', values: "1x30"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_dead", subject="ap/a"}', values: "1x30"}
    promql_expr_test:
      - expr: count by (alertname, subject) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="CrdtmemRegionLost", subject="us"}', value: 1}
          - {labels: '{alertname="CrdtmemMemberDead", subject="ap/a"}', value: 1}

  - name: everything else goes wrong
    interval: 1m
    input_series:
      - {series: 'up{job="crdtmem", instance="eu"}', values: "0x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="store", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="not_admitted", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="mesh", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="replication_paused", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="disk", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="shelf", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="keyring", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="isolated", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="quarantined", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="eviction", subject="given up on both sides"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="clock_skew", subject="us-east/node-1"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_dead", subject="us-east/node-1"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_stopped", subject="ap/node-1"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_replaced", subject="00ab"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_older", subject="ap/node-1"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="member_lagging", subject="ap/node-1"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="name_twice", subject="eu/node-1"}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="certificate", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="cut_off", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="writes_missing", subject=""}', values: "1x600"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="shard_behind", subject="shard 1"}', values: "1x600"}
      # Two nodes have the alarm, and it is one alert.
      - {series: 'crdtmem_alarm{job="crdtmem", instance="ap", name="member_dead", subject="us-east/node-1"}', values: "1x600"}
      - {series: 'crdtmem_disk_free_bytes{job="crdtmem", instance="eu"}', values: "19x600"}
      - {series: 'crdtmem_disk_total_bytes{job="crdtmem", instance="eu"}', values: "100x600"}
      - {series: 'crdtmem_quota_used_ratio{job="crdtmem", instance="eu", quota="keys"}', values: "0.95x600"}
      - {series: 'crdtmem_connections_refused_total{job="crdtmem", instance="eu", setting="http.connections"}', values: "0+1x600"}
    promql_expr_test:
      - expr: &by_severity count by (alertname, severity) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="CrdtmemClusterDown", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemStoreBroken", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemMeshStopped", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemDiskFull", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemReplicationLag", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemWritesMissing", severity="warn"}', value: 1}
      - expr: *by_severity
        eval_time: 5h
        exp_samples:
          - {labels: '{alertname="CrdtmemClusterDown", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemStoreBroken", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemMeshStopped", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemNotAdmitted", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemReplicationPaused", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemMemberDead", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemCutOff", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemDiskFull", severity="page"}', value: 1}
          - {labels: '{alertname="CrdtmemMemberStopped", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemMemberReplaced", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemMemberOlder", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemShardBehind", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemNameTwice", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemEvictionDisputed", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemIsolated", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemWritesQuarantined", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemReplicationLag", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemWritesMissing", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemClockSkew", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemShelfFails", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemQuotaNearlyUsed", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemConnectionsRefused", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemCertificateEnds", severity="warn"}', value: 1}
          - {labels: '{alertname="CrdtmemKeyringNotWritable", severity="warn"}', value: 1}

  - name: a full disk is reported with the space that the node can still use
    interval: 1m
    input_series:
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="disk"}', values: "1x10"}
      - {series: 'crdtmem_disk_free_bytes{job="crdtmem", instance="eu"}', values: "5368709120x10"}
    alert_rule_test:
      - alertname: CrdtmemDiskFull
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: page, job: crdtmem, instance: eu}
            exp_annotations:
              summary: "The disk of eu is nearly full: 5GiB left"
              runbook_url: deploy/runbook.md#full-disk

  - name: a task waits for a worker, and is then claimed
    interval: 1m
    input_series:
      - {series: 'crdtmem_task_oldest_wait_seconds{job="crdtmem", instance="eu"}', values: "0+60x25 0x10"}
      - {series: 'crdtmem_task_oldest_wait_seconds{job="crdtmem", instance="us"}', values: "0+60x25 0x10"}
    alert_rule_test:
      - {alertname: CrdtmemTasksWaiting, eval_time: 19m, exp_alerts: []}
      - alertname: CrdtmemTasksWaiting
        eval_time: 24m
        exp_alerts:
          - exp_labels: {severity: warn, job: crdtmem}
            exp_annotations:
              summary: "A task in crdtmem has waited 24m 0s for a worker"
              runbook_url: deploy/runbook.md#waiting-or-failed-tasks
      - {alertname: CrdtmemTasksWaiting, eval_time: 30m, exp_alerts: []}

  - name: failed tasks count once though each node reports them, and are then retried
    interval: 1m
    input_series:
      - {series: 'crdtmem_tasks{job="crdtmem", instance="eu", state="failed"}', values: "3x20 0x10"}
      - {series: 'crdtmem_tasks{job="crdtmem", instance="us", state="failed"}', values: "3x20 0x10"}
      - {series: 'crdtmem_tasks{job="crdtmem", instance="us", state="done"}', values: "90x31"}
    alert_rule_test:
      - {alertname: CrdtmemTasksFailed, eval_time: 10m, exp_alerts: []}
      - alertname: CrdtmemTasksFailed
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warn, job: crdtmem}
            exp_annotations:
              summary: "3 tasks in crdtmem have failed, and are not tried again"
              runbook_url: deploy/runbook.md#waiting-or-failed-tasks
      - {alertname: CrdtmemTasksFailed, eval_time: 25m, exp_alerts: []}

  - name: one member holds a part of the history, and is then evicted
    interval: 1m
    input_series:
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="history_at_risk", subject="ap/n1"}', values: "1x20 stale"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="us", name="history_at_risk", subject="ap/n1"}', values: "1x20 stale"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="history_lost", subject=""}', values: "_x21 1x10"}
    alert_rule_test:
      - {alertname: CrdtmemHistoryAtRisk, eval_time: 10m, exp_alerts: []}
      - alertname: CrdtmemHistoryAtRisk
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warn, job: crdtmem, subject: ap/n1}
            exp_annotations:
              summary: "Only ap/n1 holds a part of the history of crdtmem"
              runbook_url: deploy/runbook.md#scarce-history
      - {alertname: CrdtmemHistoryLost, eval_time: 18m, exp_alerts: []}
      - {alertname: CrdtmemHistoryAtRisk, eval_time: 28m, exp_alerts: []}
      - alertname: CrdtmemHistoryLost
        eval_time: 28m
        exp_alerts:
          - exp_labels: {severity: warn, job: crdtmem}
            exp_annotations:
              summary: "No member of crdtmem holds a part of the history"
              runbook_url: deploy/runbook.md#scarce-history

  - name: rights of a budget are stranded, and then taken back
    interval: 1m
    input_series:
      - {series: 'crdtmem_budget_stranded_rights{job="crdtmem", instance="eu"}', values: "70x20 0x10"}
      - {series: 'crdtmem_budget_stranded_rights{job="crdtmem", instance="us"}', values: "70x20 0x10"}
      - {series: 'crdtmem_alarm{job="crdtmem", instance="eu", name="budget_stranded", subject="7"}', values: "1x20 stale"}
    alert_rule_test:
      - {alertname: CrdtmemBudgetStranded, eval_time: 10m, exp_alerts: []}
      - alertname: CrdtmemBudgetStranded
        eval_time: 18m
        exp_alerts:
          - exp_labels: {severity: warn, job: crdtmem}
            exp_annotations:
              summary: "70 rights of budgets in crdtmem are stranded with former members"
              runbook_url: deploy/runbook.md#stranded-budget
      - {alertname: CrdtmemBudgetStranded, eval_time: 25m, exp_alerts: []}
