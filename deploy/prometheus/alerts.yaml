# Alert rules for a crdtmem cluster. Give each cluster or shard a scrape job of its own, whose name
# begins with "crdtmem" (see scrape.yaml). severity "page" calls a person now, "warn" within a day.
#
# runbook_url names a section of the runbook in the source of crdtmem. Make a link of it, to where your
# people read the runbook:
#
#   sed -i 's,deploy/runbook.md,https://git.example.com/crdtmem/blob/main/&,' alerts.yaml
groups:
  - name: crdtmem
    rules:
      - alert: CrdtmemClusterDown
        expr: max by (job) (up{job=~"crdtmem.*"}) == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "No node of {{ $labels.job }} answers"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemStoreBroken
        expr: crdtmem_alarm{name=~"store|halted|defect"} == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot write: {{ $labels.name }}"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemSplitUnfinished
        expr: max by (job) (crdtmem_alarm{name="split_unfinished"}) == 1
        labels: {severity: page}
        annotations:
          summary: "A split of {{ $labels.job }} is not finished, and its tenants may pause"
          runbook_url: deploy/runbook.md#split-a-shard

      - alert: CrdtmemNotAdmitted
        expr: crdtmem_alarm{name="not_admitted"} == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is no member of its cluster"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemMeshStopped
        expr: crdtmem_alarm{name="mesh"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} no longer sees which members run"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemRegionLost
        expr: max by (job, subject) (crdtmem_alarm{name="region_lost"}) == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "No member of the region {{ $labels.subject }} answers"
          runbook_url: deploy/runbook.md#lost-region

      # The members of a lost region do not page one by one.
      - alert: CrdtmemMemberDead
        expr: |
          max by (job, subject) (
            label_replace(crdtmem_alarm{name="member_dead"}, "lost", "$1", "subject", "(.*)/.*")
            unless on (job, lost)
            label_replace(crdtmem_alarm{name="region_lost"}, "lost", "$1", "subject", "(.*)")
          ) == 1
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.subject }} does not answer the other members"
          runbook_url: deploy/runbook.md#replace-a-lost-node

      - alert: CrdtmemCutOff
        expr: max by (job, instance) (crdtmem_alarm{name="cut_off"}) == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} cannot connect to other members, and gets none of their writes"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemDiskFull
        expr: |
          crdtmem_disk_free_bytes
          and on (job, instance) crdtmem_alarm{name="disk"} == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full: {{ $value | humanize1024 }}B left"
          runbook_url: deploy/runbook.md#full-disk

      # A node that refuses writes takes them again for moments.
      - alert: CrdtmemWritesRefused
        expr: max by (job, instance) (max_over_time(crdtmem_alarm{name="memory", severity="critical"}[5m])) == 1
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} refuses new writes for lack of memory"
          runbook_url: deploy/runbook.md#memory

      - alert: CrdtmemReplicationPaused
        expr: crdtmem_alarm{name="replication_paused"} == 1
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no memory for the changes of other members"
          runbook_url: deploy/runbook.md#memory

      # Nodes are scraped at different moments, so digests are compared only while none changes.
      - alert: CrdtmemDigestsDiffer
        expr: |
          max by (job) (crdtmem_state_digest) != min by (job) (crdtmem_state_digest)
          and max by (job) (changes(crdtmem_state_digest[5m])) == 0
          and max by (job) (crdtmem_replication_backlog_changes) == 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "Nodes of {{ $labels.job }} hold different states, though none lags"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemMemberStopped
        expr: max by (job, subject) (crdtmem_alarm{name="member_stopped"}) == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.subject }} was stopped and not started again"
          runbook_url: deploy/runbook.md#replace-a-lost-node

      - alert: CrdtmemShardFile
        expr: crdtmem_alarm{name="shard"} == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} cannot use its file of shards, or record its shard"
          runbook_url: deploy/runbook.md#split-a-shard

      - alert: CrdtmemShardBehind
        expr: max by (job, subject) (crdtmem_alarm{name="shard_behind"}) == 1
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.job }} may lack erasures, API keys or policies of other shards: {{ $labels.subject }}"
          runbook_url: deploy/runbook.md#split-a-shard

      - alert: CrdtmemMemberReplaced
        expr: max by (job, subject) (crdtmem_alarm{name="member_replaced"}) == 1
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "The former member {{ $labels.subject }} of {{ $labels.job }} still counts in every majority"
          runbook_url: deploy/runbook.md#replace-a-lost-node

      # An evicted node that comes back returns its unspent rights by itself.
      - alert: CrdtmemBudgetStranded
        expr: |
          max by (job) (crdtmem_budget_stranded_rights)
            and on (job) crdtmem_alarm{name="budget_stranded"} == 1
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} rights of budgets in {{ $labels.job }} are stranded with former members"
          runbook_url: deploy/runbook.md#stranded-budget

      # Every node counts the tasks of the whole cluster. One that is cut off does not see the claims of
      # the others, so the alert may also mean that.
      - alert: CrdtmemTasksWaiting
        expr: max by (job) (crdtmem_task_oldest_wait_seconds) > 900
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "A task in {{ $labels.job }} has waited {{ $value | humanizeDuration }} for a worker"
          runbook_url: deploy/runbook.md#waiting-or-failed-tasks

      - alert: CrdtmemTasksFailed
        expr: max by (job) (crdtmem_tasks{state="failed"}) > 0
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "{{ $value }} tasks in {{ $labels.job }} have failed, and are not tried again"
          runbook_url: deploy/runbook.md#waiting-or-failed-tasks

      # Longer than most dumps of PostgreSQL take.
      - alert: CrdtmemErasurePending
        expr: max by (job, subject) (crdtmem_alarm{name="erasure_pending"}) == 1
        for: 4h
        labels: {severity: warn}
        annotations:
          summary: "An erasure of a person in {{ $labels.job }} waits for {{ $labels.subject }}"
          runbook_url: deploy/runbook.md#pending-erasure

      - alert: CrdtmemHistoryAtRisk
        expr: max by (job, subject) (crdtmem_alarm{name="history_at_risk"}) == 1
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "Only {{ $labels.subject }} holds a part of the history of {{ $labels.job }}"
          runbook_url: deploy/runbook.md#scarce-history

      - alert: CrdtmemHistoryLost
        expr: max by (job) (crdtmem_alarm{name="history_lost"}) == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "No member of {{ $labels.job }} holds a part of the history"
          runbook_url: deploy/runbook.md#scarce-history

      # Longer than an upgrade takes.
      - alert: CrdtmemMemberOlder
        expr: max by (job, subject) (crdtmem_alarm{name="member_older"}) == 1
        for: 4h
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.subject }} runs an older version than other members"
          runbook_url: deploy/runbook.md#upgrade

      - alert: CrdtmemNameTwice
        expr: max by (job, subject) (crdtmem_alarm{name="name_twice"}) == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "Two members of {{ $labels.job }} are called {{ $labels.subject }}"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemEvictionDisputed
        expr: max by (job) (crdtmem_alarm{name="eviction"}) == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "Members of {{ $labels.job }} disagree about an eviction"
          runbook_url: deploy/runbook.md#loss-of-a-majority

      - alert: CrdtmemWritesQuarantined
        expr: crdtmem_alarm{name="quarantined"} == 1
        for: 10m
        labels: {severity: warn}
        annotations:
          summary: "Acknowledged writes wait in the quarantine of {{ $labels.instance }}"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemIsolated
        expr: crdtmem_alarm{name="isolated"} == 1
        for: 1h
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} was started with --isolated, and replicates with no node"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemReplicationLag
        expr: max by (job, subject) (crdtmem_alarm{name="member_lagging"}) == 1
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.subject }} has lacked changes of other members for over a minute"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemWritesMissing
        expr: crdtmem_alarm{name="writes_missing"} == 1
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} serves old data: changes of other members do not arrive in time"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemClockSkew
        expr: max by (job, subject) (crdtmem_alarm{name="clock_skew"}) == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "Check the clock of {{ $labels.subject }}"
          runbook_url: deploy/runbook.md#clock-skew

      - alert: CrdtmemMemoryHigh
        expr: |
          crdtmem_memory_bytes / crdtmem_memory_limit_bytes
          and on (job, instance) crdtmem_alarm{name="memory"} == 1
        for: 1m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizePercentage }} of its memory limit"
          runbook_url: deploy/runbook.md#memory

      - alert: CrdtmemShelfFails
        expr: crdtmem_alarm{name="shelf"} == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} cannot write packed tables to disk, and keeps them in memory"
          runbook_url: deploy/runbook.md#memory

      - alert: CrdtmemJudgeFails
        expr: crdtmem_alarm{name="judge"} == 1
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} gets no verdicts from its judge, so new facts wait for them"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemLearningFails
        expr: crdtmem_alarm{name="learning"} == 1
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} gets no facts from its extractor, so new turns wait for them"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemEmbeddingFails
        expr: crdtmem_alarm{name="embedding"} == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} gets no vectors from its embedding model, so recall misses answers"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemQuotaNearlyUsed
        expr: max by (job, quota) (crdtmem_quota_used_ratio) > 0.9
        for: 15m
        labels: {severity: warn}
        annotations:
          summary: "A space of {{ $labels.job }} uses {{ $value | humanizePercentage }} of its quota of {{ $labels.quota }}"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemConnectionsRefused
        expr: increase(crdtmem_connections_refused_total[10m]) > 0
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} refuses clients: {{ $labels.setting }} are connected"
          runbook_url: deploy/runbook.md#alerts

      # A backup of any node counts. A node forgets its backups when it restarts, Prometheus does not.
      - alert: CrdtmemBackupMissing
        expr: |
          group by (job) (up{job=~"crdtmem.*"} offset 26h)
          unless max by (job) (max_over_time(crdtmem_backup_last_success_timestamp_seconds[26h])) > time() - 26 * 3600
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.job }} has had no backup for 26 hours"
          runbook_url: deploy/runbook.md#backups

      - alert: CrdtmemCertificateEnds
        expr: crdtmem_alarm{name="certificate"} == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "The certificate of {{ $labels.instance }} for clients was not renewed in time"
          runbook_url: deploy/runbook.md#certificates

      - alert: CrdtmemKeyringNotWritable
        expr: crdtmem_alarm{name="keyring"} == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "{{ $labels.instance }} cannot write its key ring"
          runbook_url: deploy/runbook.md#alerts

      - alert: CrdtmemSecretFileReadable
        expr: crdtmem_alarm{name="secret_file"} == 1
        for: 5m
        labels: {severity: warn}
        annotations:
          summary: "Every user of {{ $labels.instance }} can read a file with a secret"
          runbook_url: deploy/runbook.md#alerts
