# Prometheus alert rules. Use one scrape job per cluster, with a name that starts with "sprawl".
groups:
  - name: sprawl
    rules:
      - alert: SprawlNodeDown
        expr: up{job=~"sprawl.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: Check that the node is running and that the scrape token is valid.

      - alert: SprawlMemberUnavailable
        expr: max by (job) (sprawl_cluster_unavailable_members) > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A cluster member is down or unreachable."
          description: Run sprawlctl doctor, then restart or remove the node that it names.

      - alert: SprawlNoQuorum
        expr: sprawl_cluster_has_quorum == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no quorum and rejects publishes."
          description: Start the missing nodes or restore the network between them.

      - alert: SprawlLeaderlessSlots
        expr: max by (job) (sprawl_leaderless_slots) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Some slots have no reachable leader."
          description: Run sprawlctl doctor and start the nodes that are down.

      - alert: SprawlUnderReplicatedSlots
        expr: max by (job) (sprawl_under_replicated_slots) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Some slots lack an in-sync replica."
          description: Run sprawlctl doctor. Do not stop another node.

      - alert: SprawlReplicationLag
        expr: sum by (job, follower) (sprawl_replication_lag_entries) > 10000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Follower {{ $labels.follower }} is far behind its leaders."
          description: Check its disk and network.

      - alert: SprawlDiskNearlyFull
        expr: sprawl_disk_used_bytes / sprawl_disk_bytes_max >= 0.8 or (sprawl_system_disk_percent >= 90 and sprawl_disk_bytes_max)
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is nearly full."
          description: Add space or shorten retention.

      - alert: SprawlDiskFillingUp
        expr: sprawl_disk_time_to_full_seconds > 0 < 6 * 3600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} will reject publishes in {{ $value | humanizeDuration }}."
          description: Run sprawlctl capacity to find the topics and a retention limit.

      - alert: SprawlDiskFull
        expr: sprawl_disk_refuses == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} rejects publishes for lack of disk space."
          description: Add space or shorten retention.

      - alert: SprawlDiskCorrupt
        expr: sprawl_disk_damaged_ranges_total > 0
        labels:
          severity: warning
        annotations:
          summary: "Part of the log of {{ $labels.instance }} is unreadable."
          description: Check the disk. GET /v1/tiers on the node lists the ranges.

      - alert: SprawlCloudTierDegraded
        expr: sprawl_cloud_degraded == 1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use the bucket."
          description: Run sprawlctl doctor to see the error.

      - alert: SprawlUploadLag
        expr: sprawl_cloud_overdue_seconds > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Uploads of {{ $labels.instance }} are more than 15 minutes late."
          description: Check the object store and the upload rate limit.

      - alert: SprawlLimitNearlyReached
        expr: sprawl_limit_usage_ratio >= 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of {{ $labels.limit }}."
          description: Run sprawlctl doctor to see the largest user and what to do.

      - alert: SprawlPublishLatencyHigh
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(sprawl_publish_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The p99 publish latency of {{ $labels.instance }} exceeds 500 ms."
          description: Check its disk and its followers.

      - alert: SprawlBacklogOld
        expr: |
          max by (job, subscription) (
            sprawl_subscription_oldest_unacked_age_seconds
            unless (sprawl_subscription_due_messages == 0 unless sprawl_subscription_withheld_messages > 0)
          ) > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A message of {{ $labels.subscription }} has waited for more than 15 minutes."
          description: Check that the subscription has working consumers, and that neither it nor a key is paused.

      - alert: SprawlQueueStuck
        # An ack on any node that has due messages is progress. Raise the threshold for longer jobs.
        expr: |
          min by (job, subscription) (
            sprawl_subscription_stalled_seconds and sprawl_subscription_due_messages > 0
          ) > 600
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subscription }} has had due jobs but no acknowledgement for {{ $value | humanizeDuration }}."
          description: Run sprawlctl doctor to see the cause.

      - alert: SprawlJobsFailing
        expr: |
          sum by (job, subscription) (rate(sprawl_subscription_failed_attempts_total[10m]))
          / (
            sum by (job, subscription) (rate(sprawl_subscription_failed_attempts_total[10m]))
            + sum by (job, subscription) (rate(sprawl_subscription_acked_messages_total[10m]))
          ) > 0.25
          and sum by (job, subscription) (increase(sprawl_subscription_failed_attempts_total[10m])) >= 10
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the attempts of {{ $labels.subscription }} fail."
          description: See the errors with sprawlctl subscription messages.

      - alert: SprawlJobWaitLong
        expr: |
          histogram_quantile(0.95, sum by (job, subscription, le) (rate(sprawl_subscription_job_wait_seconds_bucket[10m]))) > 600
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "More than 5% of the jobs of {{ $labels.subscription }} wait for over 10 minutes."
          description: Add workers, or raise the subscription's limits.

      - alert: SprawlJobsSlow
        # Compares the mean duration with that of the day before. The floor of 1 s ignores noise.
        expr: |
          sum by (job, subscription) (rate(sprawl_subscription_job_duration_seconds_sum[15m]))
          / sum by (job, subscription) (rate(sprawl_subscription_job_duration_seconds_count[15m]))
          > 1
          > 3 * sum by (job, subscription) (increase(sprawl_subscription_job_duration_seconds_sum[1d] offset 1h))
          / sum by (job, subscription) (increase(sprawl_subscription_job_duration_seconds_count[1d] offset 1h))
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The jobs of {{ $labels.subscription }} take {{ $value | humanizeDuration }}, over three times as long as usual."
          description: Check the workers and the services that they call.

      - alert: SprawlGroupStuck
        # Only a group's coordinator reports it. The range bridges a change of coordinator.
        expr: max by (job, group) (max_over_time(sprawl_group_stuck[2m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Consumer group {{ $labels.group }} makes no progress or loses messages."
          description: Run sprawlctl doctor to see the cause.

      - alert: SprawlGroupLagOld
        expr: max by (job, group) (sprawl_group_lag_seconds and sprawl_group_members > 0) > 900
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Consumer group {{ $labels.group }} is more than 15 minutes behind."
          description: Find the partitions with sprawlctl group show, and add consumers.

      - alert: SprawlDeadLetters
        # increase() misses the first value of a new series, such as one that a failover starts.
        expr: |
          sum by (job, subscription) (
            (
              sprawl_subscription_dead_lettered_messages_total
              unless sprawl_subscription_dead_lettered_messages_total offset 10m
              and on (job, instance) up offset 10m == 1
            )
            or increase(sprawl_subscription_dead_lettered_messages_total[10m])
          ) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subscription }} has dead-lettered messages."
          description: Inspect them with sprawlctl dlq ls.

      - alert: SprawlDeadLettersUnhandled
        # Only a subscription's owner reports its depth. The range bridges a change of owner.
        expr: max by (job, subscription) (max_over_time(sprawl_subscription_dead_letter_depth_messages[2m])) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.subscription }} has had unhandled dead letters for an hour."
          description: Fix the cause and run sprawlctl dlq redrive, or discard them with sprawlctl dlq purge.

      - alert: SprawlJobBatchHeld
        expr: sum by (job) (sprawl_job_batches_held) > 0
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} job batches wait for a dead or lost member."
          description: Run sprawlctl batch ls --state held, and then redrive, resume or cancel.

      - alert: SprawlScheduleFailing
        expr: sum by (job) (sprawl_failing_schedules) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} schedules cannot publish."
          description: Run sprawlctl doctor. The credential that wrote them may have been revoked.

      - alert: SprawlMirrorStalled
        # Only the coordinator reports mirrors. The range bridges a change of coordinator.
        expr: max by (job, topic) (max_over_time(sprawl_mirror_stalled_partitions[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The copier of {{ $labels.topic }} has stopped or cannot reach its source."
          description: Run sprawlctl mirror status, and check the copier and the source.

      - alert: SprawlMirrorFailed
        expr: max by (job, topic) (max_over_time(sprawl_mirror_failed_partitions[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A partition of {{ $labels.topic }} cannot be copied."
          description: Run sprawlctl mirror status to see its error.

      - alert: SprawlMessageLossImminent
        expr: min by (job, subscription) (sprawl_subscription_time_to_loss_seconds) < 600
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Unacknowledged messages of {{ $labels.subscription }} will expire within 10 minutes."
          description: Add consumers or extend retention.

      - alert: SprawlAuthFilesDiffer
        expr: max by (job) (sprawl_auth_files_differ) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Nodes have different auth files, so some may accept a revoked token.
          description: Find them with sprawlctl doctor, and give every node the same file.

      - alert: SprawlCredentialExpiring
        expr: max by (job) (sprawl_expiring_credentials) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} credentials expire within 7 days."
          description: Find them with sprawlctl token list, and renew them with token rotate --expires.

      - alert: SprawlBackupOld
        # For daily backups. It stays silent until the first backup, after which the metric is not 0.
        expr: time() - max by (job) (max_over_time(sprawl_last_backup_timestamp_seconds[1h]) > 0) > 26 * 3600
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The last good backup is {{ $value | humanizeDuration }} old."
          description: Run sprawlctl backup create, and check the job that normally does.

      - alert: SprawlCertificateExpiring
        # Lower the threshold if short-lived certificates are renewed automatically.
        expr: min by (job, instance) (sprawl_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A TLS certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: Renew it, for example with sprawlctl secure renew, and copy it to the node.
