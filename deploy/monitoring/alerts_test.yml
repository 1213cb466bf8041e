# Run with: promtool test rules alerts_test.yml
# Each cluster is healthy for ten minutes before its fault begins.
rule_files: [alerts.yml]
tests:
  - name: a node dies; the survivors raise each cluster alert once
    interval: 1m
    input_series:
      - series: 'up{job="sprawl", instance="a"}'
        values: 1x9 0x20
      - series: 'sprawl_cluster_unavailable_members{job="sprawl", instance="b"}'
        values: 0x9 1x20
      - series: 'sprawl_cluster_unavailable_members{job="sprawl", instance="c"}'
        values: 0x9 1x20
      - series: 'sprawl_under_replicated_slots{job="sprawl", instance="b"}'
        values: 0x9 4096x20
      - series: 'sprawl_under_replicated_slots{job="sprawl", instance="c"}'
        values: 0x9 4096x20
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlNodeDown", instance="a"}', value: 1}
          - {labels: '{alertname="SprawlMemberUnavailable"}', value: 1}
          - {labels: '{alertname="SprawlUnderReplicatedSlots"}', value: 1}

  - name: the quorum is lost
    interval: 1m
    input_series:
      - series: 'sprawl_cluster_has_quorum{job="sprawl", instance="a"}'
        values: 1x9 0x20
      - series: 'sprawl_leaderless_slots{job="sprawl", instance="a"}'
        values: 0x9 2730x20
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlNoQuorum", instance="a"}', value: 1}
          - {labels: '{alertname="SprawlLeaderlessSlots"}', value: 1}

  - name: a follower lags behind two leaders
    interval: 1m
    input_series:
      - series: 'sprawl_replication_lag_entries{job="sprawl", instance="a", follower="c"}'
        values: 50x9 6000x20
      - series: 'sprawl_replication_lag_entries{job="sprawl", instance="b", follower="c"}'
        values: 50x9 6000x20
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlReplicationLag", follower="c"}', value: 1}

  - name: disks fill up; node c has no disk tier
    interval: 1m
    input_series:
      - series: 'sprawl_disk_used_bytes{job="sprawl", instance="a"}'
        values: 79x9 96x20
      - series: 'sprawl_disk_bytes_max{job="sprawl", instance="a"}'
        values: 100x9 100x20
      - series: 'sprawl_disk_refuses{job="sprawl", instance="a"}'
        values: 0x9 1x20
      - series: 'sprawl_disk_bytes_max{job="sprawl", instance="b"}'
        values: 100x9 100x20
      - series: 'sprawl_system_disk_percent{job="sprawl", instance="b"}'
        values: 89x9 91x20
      - series: 'sprawl_system_disk_percent{job="sprawl", instance="c"}'
        values: 99x9 99x20
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlDiskNearlyFull", instance="a"}', value: 1}
          - {labels: '{alertname="SprawlDiskNearlyFull", instance="b"}', value: 1}
          - {labels: '{alertname="SprawlDiskFull", instance="a"}', value: 1}

  - name: one disk keeps filling, and another takes a burst
    interval: 1m
    input_series:
      - series: 'sprawl_disk_time_to_full_seconds{job="sprawl", instance="a"}'
        values: 90000x9 7200-60x20
      - series: 'sprawl_disk_time_to_full_seconds{job="sprawl", instance="b"}'
        values: 90000x9 7200x9 90000x10
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 26m
        exp_samples:
          - {labels: '{alertname="SprawlDiskFillingUp", instance="a"}', value: 1}

  - name: the bucket is unreachable
    interval: 1m
    input_series:
      - series: 'sprawl_cloud_degraded{job="sprawl", instance="a"}'
        values: 0x9 1x20
      - series: 'sprawl_cloud_overdue_seconds{job="sprawl", instance="a"}'
        values: 30x9 1000x20
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlCloudTierDegraded", instance="a"}', value: 1}
          - {labels: '{alertname="SprawlUploadLag", instance="a"}', value: 1}

  - name: publishes become slow
    interval: 1m
    input_series:
      - series: 'sprawl_publish_seconds_bucket{job="sprawl", instance="a", le="0.01"}'
        values: 0+100x9 900x20
      - series: 'sprawl_publish_seconds_bucket{job="sprawl", instance="a", le="1"}'
        values: 0+100x30
      - series: 'sprawl_publish_seconds_bucket{job="sprawl", instance="a", le="+Inf"}'
        values: 0+100x30
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlPublishLatencyHigh", instance="a"}', value: 1}

  - name: consumers fail; a backlog that is not due has no age
    interval: 1m
    input_series:
      - series: 'sprawl_subscription_oldest_unacked_age_seconds{job="sprawl", instance="a", subscription="work"}'
        values: 5x9 1000x20
      - series: 'sprawl_subscription_oldest_unacked_age_seconds{job="sprawl", instance="b", subscription="work"}'
        values: 0x9 0x20
      - series: 'sprawl_subscription_oldest_unacked_age_seconds{job="sprawl", instance="a", subscription="later"}'
        values: 0x9 0x20
      - series: 'sprawl_subscription_backlog_messages{job="sprawl", instance="a", subscription="later"}'
        values: 9000x9 9000x20
      - series: 'sprawl_subscription_oldest_unacked_age_seconds{job="sprawl", instance="a", subscription="retrying"}'
        values: 5x9 1000x20
      - series: 'sprawl_subscription_due_messages{job="sprawl", instance="a", subscription="retrying"}'
        values: 0x9 0x20
      - series: 'sprawl_subscription_oldest_unacked_age_seconds{job="sprawl", instance="a", subscription="blocked"}'
        values: 5x9 1000x20
      - series: 'sprawl_subscription_due_messages{job="sprawl", instance="a", subscription="blocked"}'
        values: 0x9 0x20
      - series: 'sprawl_subscription_withheld_messages{job="sprawl", instance="a", subscription="blocked"}'
        values: 0x9 3x20
      - series: 'sprawl_subscription_dead_lettered_messages_total{job="sprawl", instance="a", subscription="work"}'
        values: 7x9 8+1x20
      - series: 'sprawl_subscription_time_to_loss_seconds{job="sprawl", instance="a", subscription="work"}'
        values: 3000x9 300x20
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlBacklogOld", subscription="blocked"}', value: 1}
          - {labels: '{alertname="SprawlBacklogOld", subscription="work"}', value: 1}
          - {labels: '{alertname="SprawlDeadLetters", subscription="work"}', value: 1}
          - {labels: '{alertname="SprawlMessageLossImminent", subscription="work"}', value: 1}

  - name: one queue stops while a node has nothing due; another has acks on one of its nodes
    interval: 1m
    input_series:
      - series: 'sprawl_subscription_stalled_seconds{job="sprawl", instance="a", subscription="stuck"}'
        values: 0x9 60+60x20
      - series: 'sprawl_subscription_due_messages{job="sprawl", instance="a", subscription="stuck"}'
        values: 5x30
      - series: 'sprawl_subscription_stalled_seconds{job="sprawl", instance="b", subscription="stuck"}'
        values: 0x30
      - series: 'sprawl_subscription_due_messages{job="sprawl", instance="b", subscription="stuck"}'
        values: 0x30
      - series: 'sprawl_subscription_stalled_seconds{job="sprawl", instance="a", subscription="moving"}'
        values: 0x9 60+60x20
      - series: 'sprawl_subscription_due_messages{job="sprawl", instance="a", subscription="moving"}'
        values: 5x30
      - series: 'sprawl_subscription_stalled_seconds{job="sprawl", instance="b", subscription="moving"}'
        values: 2x30
      - series: 'sprawl_subscription_due_messages{job="sprawl", instance="b", subscription="moving"}'
        values: 5x30
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlQueueStuck", subscription="stuck"}', value: 1}

  - name: half of the attempts fail; a small share and a few failures raise no alert
    interval: 1m
    input_series:
      - series: 'sprawl_subscription_failed_attempts_total{job="sprawl", instance="a", subscription="broken"}'
        values: 0x9 10+10x20
      - series: 'sprawl_subscription_acked_messages_total{job="sprawl", instance="a", subscription="broken"}'
        values: 0+10x30
      - series: 'sprawl_subscription_failed_attempts_total{job="sprawl", instance="a", subscription="busy"}'
        values: 0+10x30
      - series: 'sprawl_subscription_acked_messages_total{job="sprawl", instance="a", subscription="busy"}'
        values: 0+1000x30
      - series: 'sprawl_subscription_failed_attempts_total{job="sprawl", instance="a", subscription="quiet"}'
        values: 0+0.5x30
      - series: 'sprawl_subscription_acked_messages_total{job="sprawl", instance="a", subscription="quiet"}'
        values: 0x30
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlJobsFailing", subscription="broken"}', value: 1}

  - name: jobs start late
    interval: 1m
    input_series:
      - series: 'sprawl_subscription_job_wait_seconds_bucket{job="sprawl", instance="a", subscription="late", le="600.0"}'
        values: 0+10x9 90x20
      - series: 'sprawl_subscription_job_wait_seconds_bucket{job="sprawl", instance="a", subscription="late", le="1800.0"}'
        values: 0+10x30
      - series: 'sprawl_subscription_job_wait_seconds_bucket{job="sprawl", instance="a", subscription="late", le="+Inf"}'
        values: 0+10x30
      - series: 'sprawl_subscription_job_wait_seconds_bucket{job="sprawl", instance="a", subscription="prompt", le="600.0"}'
        values: 0+10x30
      - series: 'sprawl_subscription_job_wait_seconds_bucket{job="sprawl", instance="a", subscription="prompt", le="+Inf"}'
        values: 0+10x30
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlJobWaitLong", subscription="late"}', value: 1}

  - name: jobs get ten times slower; those that were always slow or are still fast raise no alert
    interval: 1m
    input_series:
      - series: 'sprawl_subscription_job_duration_seconds_sum{job="sprawl", instance="a", subscription="slower"}'
        values: 0+20x90 2000+200x40
      - series: 'sprawl_subscription_job_duration_seconds_count{job="sprawl", instance="a", subscription="slower"}'
        values: 0+10x131
      - series: 'sprawl_subscription_job_duration_seconds_sum{job="sprawl", instance="a", subscription="long"}'
        values: 0+3000x131
      - series: 'sprawl_subscription_job_duration_seconds_count{job="sprawl", instance="a", subscription="long"}'
        values: 0+10x131
      - series: 'sprawl_subscription_job_duration_seconds_sum{job="sprawl", instance="a", subscription="fast"}'
        values: 0+0.1x90 10+1x40
      - series: 'sprawl_subscription_job_duration_seconds_count{job="sprawl", instance="a", subscription="fast"}'
        values: 0+10x131
    promql_expr_test:
      - {expr: ALERTS, eval_time: 90m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 125m
        exp_samples:
          - {labels: '{alertname="SprawlJobsSlow", subscription="slower"}', value: 1}

  - name: one group stops and changes its coordinator, one falls behind, and one was abandoned
    interval: 1m
    input_series:
      - series: 'sprawl_group_stuck{job="sprawl", instance="a", group="stopped"}'
        values: 0x9 1x6 stale
      - series: 'sprawl_group_stuck{job="sprawl", instance="b", group="stopped"}'
        values: _x18 1x12
      - series: 'sprawl_group_lag_seconds{job="sprawl", instance="a", group="slow"}'
        values: 5x9 1000x20
      - series: 'sprawl_group_members{job="sprawl", instance="a", group="slow"}'
        values: 2x30
      - series: 'sprawl_group_lag_seconds{job="sprawl", instance="a", group="abandoned"}'
        values: 900000x30
      - series: 'sprawl_group_members{job="sprawl", instance="a", group="abandoned"}'
        values: 0x30
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlGroupStuck", group="stopped"}', value: 1}
          - {labels: '{alertname="SprawlGroupLagOld", group="slow"}', value: 1}

  - name: a quick restart raises no alert
    interval: 1m
    input_series:
      - series: 'up{job="sprawl", instance="a"}'
        values: 1x9 0 1x20
      - series: 'sprawl_leaderless_slots{job="sprawl", instance="b"}'
        values: 0x9 1365 0x20
      - series: 'sprawl_under_replicated_slots{job="sprawl", instance="b"}'
        values: 0x9 4096x2 0x20
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[25m])
        eval_time: 25m
        exp_samples: []

  - name: dead letters in a new series raise an alert, unless Prometheus itself is new
    interval: 1m
    input_series:
      - series: 'up{job="sprawl", instance="a"}'
        values: 1x30
      - series: 'sprawl_subscription_dead_lettered_messages_total{job="sprawl", instance="a", subscription="old"}'
        values: 7x30
      - series: 'sprawl_subscription_dead_lettered_messages_total{job="sprawl", instance="a", subscription="new"}'
        values: _x15 3x15
    promql_expr_test:
      - {expr: ALERTS, eval_time: 5m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="SprawlDeadLetters", subscription="new"}', value: 1}
      - {expr: ALERTS, eval_time: 28m, exp_samples: []}

  - name: dead letters that stay unhandled raise an alert, across a change of owner
    interval: 1m
    input_series:
      - series: 'sprawl_subscription_dead_letter_depth_messages{job="sprawl", instance="a", subscription="work"}'
        values: 7x29 0x60
      - series: 'sprawl_subscription_dead_letter_depth_messages{job="sprawl", instance="b", subscription="work"}'
        values: 0x30 5x39 0x19
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 55m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="SprawlDeadLettersUnhandled", subscription="work"}', value: 1}
      - {expr: ALERTS, eval_time: 80m, exp_samples: []}

  - name: a job batch is held until it is resumed
    interval: 1m
    input_series:
      - series: 'sprawl_job_batches_held{job="sprawl", instance="a"}'
        values: 1x70 0x5
    promql_expr_test:
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples:
          - {labels: '{alertname="SprawlJobBatchHeld"}', value: 1}
      - {expr: ALERTS, eval_time: 74m, exp_samples: []}

  - name: a schedule cannot publish until it is written again
    interval: 1m
    input_series:
      - series: 'sprawl_failing_schedules{job="sprawl", instance="a"}'
        values: 1x10 0x5
    promql_expr_test:
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="SprawlScheduleFailing"}', value: 1}
      - {expr: ALERTS, eval_time: 14m, exp_samples: []}

  - name: stalled and failed mirrors raise alerts, across a change of coordinator
    interval: 1m
    input_series:
      - series: 'sprawl_mirror_stalled_partitions{job="sprawl", instance="a", topic="orders"}'
        values: 2x3 stale
      - series: 'sprawl_mirror_stalled_partitions{job="sprawl", instance="b", topic="orders"}'
        values: _x4 0 2x5 0x10
      - series: 'sprawl_mirror_failed_partitions{job="sprawl", instance="b", topic="photos"}'
        values: 1x10 0x10
    promql_expr_test:
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="SprawlMirrorStalled", topic="orders"}', value: 1}
          - {labels: '{alertname="SprawlMirrorFailed", topic="photos"}', value: 1}
      - {expr: ALERTS, eval_time: 18m, exp_samples: []}

  - name: one of two limits is nearly reached
    interval: 1m
    input_series:
      - series: 'sprawl_limit_usage_ratio{job="sprawl", instance="a", limit="groups_max"}'
        values: 0.5x9 0.8x20
      - series: 'sprawl_limit_usage_ratio{job="sprawl", instance="a", limit="topics_max"}'
        values: 0.79x30
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlLimitNearlyReached", instance="a", limit="groups_max"}', value: 1}

  - name: the scrubber finds corruption
    interval: 1m
    input_series:
      - series: 'sprawl_disk_damaged_ranges_total{job="sprawl", instance="a"}'
        values: 0x9 1x20
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="SprawlDiskCorrupt", instance="a"}', value: 1}

  - name: a daily backup is missed and then taken
    interval: 1m
    input_series:
      - {series: 'sprawl_last_backup_timestamp_seconds{job="sprawl", instance="a"}', values: 60x1620 97200x10}
      - {series: 'sprawl_last_backup_timestamp_seconds{job="sprawl", instance="b"}', values: 0x1630}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 25h, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 1600m
        exp_samples:
          - {labels: '{alertname="SprawlBackupOld"}', value: 1}
      - {expr: ALERTS, eval_time: 1625m, exp_samples: []}

  - name: a certificate enters its last 14 days and is renewed
    interval: 1m
    input_series:
      - series: 'sprawl_certificate_expiry_timestamp_seconds{job="sprawl", instance="a", certificate="peer"}'
        values: 1210200x25 31536000x5
      - series: 'sprawl_certificate_expiry_timestamp_seconds{job="sprawl", instance="a", certificate="server"}'
        values: 31536000x30
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m, exp_samples: []}
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SprawlCertificateExpiring", instance="a"}', value: 1}
      - {expr: ALERTS, eval_time: 30m, exp_samples: []}

  - name: auth files differ and a credential expires soon
    interval: 1m
    input_series:
      - {series: 'sprawl_auth_files_differ{job="sprawl", instance="a"}', values: 1x20 0x5}
      - {series: 'sprawl_expiring_credentials{job="sprawl", instance="a"}', values: 2x20 0x5}
    promql_expr_test:
      - expr: sum without (alertstate, job, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="SprawlAuthFilesDiffer"}', value: 1}
          - {labels: '{alertname="SprawlCredentialExpiring"}', value: 1}
      - {expr: ALERTS, eval_time: 25m, exp_samples: []}
