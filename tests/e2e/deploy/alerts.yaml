# For `promtool test rules`: series that fire each alert of deploy/prometheus-rules.yaml,
# alongside a healthy member.
rule_files: [../../../deploy/prometheus-rules.yaml]
evaluation_interval: 1m
tests:
  - name: one of three is down
    interval: 1m
    input_series:
      - { series: 'up{job="kvorum", instance="n1"}', values: 1x10 }
      - { series: 'up{job="kvorum", instance="n2"}', values: 1x10 }
      - { series: 'up{job="kvorum", instance="n3"}', values: 0x10 }
      - { series: 'up{job="web", instance="w"}', values: 0x10 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="KvorumMemberDown", alertstate="firing", instance="n3", job="kvorum", severity="warning"}
            value: 1

  - name: two of four are no majority
    interval: 1m
    input_series:
      - { series: 'up{job="etcd", instance="n1"}', values: 1x10 }
      - { series: 'up{job="etcd", instance="n2"}', values: 1x10 }
      - { series: 'up{job="etcd", instance="n3"}', values: 0x10 }
      - { series: 'up{job="etcd", instance="n4"}', values: 0x10 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing", severity="critical"}
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="KvorumMajorityLost", alertstate="firing", job="etcd", severity="critical"}
            value: 1

  - name: members are recognized in a job with any name
    interval: 1m
    input_series:
      - { series: 'up{job="pods", instance="n1"}', values: 1 0x20 }
      - { series: 'etcd_server_has_leader{job="pods", instance="n1"}', values: 1 stale }
      - { series: 'up{job="pods", instance="web1"}', values: 0x20 }
      - { series: 'up{job="pods", instance="web2"}', values: 1x20 }
      - { series: 'process_open_fds{job="pods", instance="web2"}', values: 90x20 }
      - { series: 'process_max_fds{job="pods", instance="web2"}', values: 100x20 }
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 15m
        exp_samples:
          - labels: ALERTS{alertname="KvorumMemberDown", alertstate="firing", instance="n1", job="pods", severity="warning"}
            value: 1
          - labels: ALERTS{alertname="KvorumMajorityLost", alertstate="firing", job="pods", severity="critical"}
            value: 1

  - name: what a member reports about itself
    interval: 1m
    input_series:
      - { series: 'etcd_server_has_leader{instance="ill"}', values: 0x30 }
      - { series: 'etcd_server_has_leader{instance="well"}', values: 1x30 }
      - { series: 'etcd_server_leader_changes_seen_total{instance="ill"}', values: 0+1x30 }
      - { series: 'etcd_server_leader_changes_seen_total{instance="well"}', values: 1x30 }
      - { series: 'etcd_server_heartbeat_send_failures_total{instance="ill"}', values: 0+2x30 }
      - { series: 'etcd_server_heartbeat_send_failures_total{instance="well"}', values: 3x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="ill", le="0.128"}', values: 0+90x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="ill", le="0.256"}', values: 0+100x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="ill", le="+Inf"}', values: 0+100x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="well", le="0.001"}', values: 0+100x30 }
      - { series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="well", le="+Inf"}', values: 0+100x30 }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{instance="ill"}', values: 9x30 }
      - { series: 'etcd_mvcc_db_total_size_in_bytes{instance="well"}', values: 7x30 }
      - { series: 'etcd_server_quota_backend_bytes{instance="ill"}', values: 10x30 }
      - { series: 'etcd_server_quota_backend_bytes{instance="well"}', values: 10x30 }
      - { series: 'etcd_debugging_server_alarms{instance="ill", server_id="1", alarm_type="NOSPACE"}', values: 1x30 }
      - { series: 'etcd_debugging_server_alarms{instance="well", server_id="2", alarm_type="NOSPACE"}', values: 0x30 }
      - { series: 'process_open_fds{instance="ill"}', values: 90x30 }
      - { series: 'process_max_fds{instance="ill"}', values: 100x30 }
      - { series: 'process_open_fds{instance="well"}', values: 10x30 }
      - { series: 'process_max_fds{instance="well"}', values: 100x30 }
      - { series: 'kvorum_server_failures_total{instance="ill"}', values: 0x20 1x10 }
      - { series: 'kvorum_disk_free_bytes{instance="ill"}', values: 17x30 }
      - { series: 'kvorum_disk_free_bytes{instance="well"}', values: 15x30 }
      - { series: 'kvorum_wal_disk_free_bytes{instance="ill"}', values: 100000000x30 }
      - { series: 'kvorum_wal_disk_free_bytes{instance="well"}', values: 200000000x30 }
      - { series: 'kvorum_peer_clock_difference_seconds{instance="ill", To="2"}', values: -3x30 }
      - { series: 'kvorum_peer_clock_difference_seconds{instance="well", To="3"}', values: 0.1x30 }
      - { series: 'kvorum_certificate_expiry_timestamp_seconds{instance="ill", use="server", file="a.crt"}', values: 1000000x30 }
      - { series: 'kvorum_certificate_expiry_timestamp_seconds{instance="well", use="server", file="a.crt"}', values: 9000000x30 }
      - { series: 'kvorum_server_failures_total{instance="well"}', values: 0x30 }
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples:
          - { labels: '{alertname="KvorumNoLeader", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumLeaderChangesOften", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumHeartbeatsLate", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumDiskSlow", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumDatabaseNearlyFull", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumAlarm", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumDiskNearlyFull", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumLogDiskNearlyFull", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumClockWrong", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumCertificateEnds", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumFileDescriptorsShort", instance="ill"}', value: 1 }
          - { labels: '{alertname="KvorumFault", instance="ill"}', value: 1 }

  - name: backups
    interval: 1m
    input_series:
      # Another member takes over, and no member reports backup ages for a few minutes.
      - { series: 'kvorum_backup_waiting_bytes{job="well", instance="n1"}', values: 0x130 }
      - { series: 'kvorum_backup_waiting_bytes{job="well", instance="n2"}', values: 0x130 }
      - { series: 'kvorum_backup_age_seconds{job="well", instance="n1", of="changes"}', values: 5x55 stale }
      - { series: 'kvorum_backup_age_seconds{job="well", instance="n1", of="test"}', values: 80000x55 stale }
      - { series: 'kvorum_backup_age_seconds{job="well", instance="n2", of="changes"}', values: _x62 5x70 }
      - { series: 'kvorum_backup_age_seconds{job="well", instance="n2", of="test"}', values: _x62 80000x70 }
      - { series: 'kvorum_backup_errors{job="well", instance="n1"}', values: 0x60 1 0x60 }
      - { series: 'kvorum_backup_errors{job="late"}', values: 1x70 0x60 }
      # Its last test is three days old after half an hour.
      - { series: 'kvorum_backup_waiting_bytes{job="old"}', values: 0x130 }
      - { series: 'kvorum_backup_age_seconds{job="old", of="changes"}', values: 5x130 }
      - { series: 'kvorum_backup_age_seconds{job="old", of="test"}', values: 257400+60x130 }
      - { series: 'kvorum_backup_waiting_bytes{job="never"}', values: 0x130 }
      - { series: 'kvorum_backup_age_seconds{job="never", of="changes"}', values: 5x130 }
      - { series: 'kvorum_backup_waiting_bytes{job="late"}', values: 0+100x130 }
      - { series: 'kvorum_backup_age_seconds{job="late", of="changes"}', values: 0+60x130 }
      - { series: 'kvorum_backup_age_seconds{job="late", of="test"}', values: 0+60x130 }
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 61m
        exp_samples:
          - { labels: '{alertname="KvorumBackupUntested", job="never"}', value: 1 }
          - { labels: '{alertname="KvorumBackupLate", job="late"}', value: 1 }
          - { labels: '{alertname="KvorumBackupError", job="late"}', value: 1 }
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 95m
        exp_samples:
          - { labels: '{alertname="KvorumBackupUntested", job="never"}', value: 1 }
          - { labels: '{alertname="KvorumBackupUntested", job="old"}', value: 1 }
          - { labels: '{alertname="KvorumBackupLate", job="late"}', value: 1 }

  - name: queues
    interval: 1m
    input_series:
      - { series: 'kvorum_queue_set_aside{job="q", instance="n1", kind="celery", queue="crashing"}', values: 0x5 2x90 }
      - { series: 'kvorum_queue_set_aside{job="q", instance="n2", kind="celery", queue="crashing"}', values: 0x5 2x90 }
      - { series: 'kvorum_queue_set_aside{job="q", instance="n1", kind="queue", queue="mended"}', values: 1x5 0x90 }
      - { series: 'kvorum_queue_unserved_age_seconds{job="q", kind="celery", queue="dead"}', values: 0+60x95 }
      - { series: 'kvorum_queue_unserved_age_seconds{job="q", kind="celery", queue="deployed"}', values: 0x5 60+60x4 0x85 }
      - { series: 'kvorum_queue_unserved_age_seconds{job="q", kind="queue", queue="hourly"}', values: 0+60x61 0+60x35 }
      - { series: 'kvorum_queue_unserved_age_seconds{job="q", kind="queue", queue="forgotten"}', values: 0+60x95 }
    promql_expr_test:
      - expr: count by (alertname, queue) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - { labels: '{alertname="KvorumQueueSetAside", queue="crashing"}', value: 1 }
          - { labels: '{alertname="KvorumQueueUnserved", queue="dead"}', value: 1 }
      - expr: count by (queue) (count_over_time(ALERTS{alertname="KvorumQueueUnserved"}[90m]))
        eval_time: 90m
        exp_samples:
          - { labels: '{queue="dead"}', value: 2 }
          - { labels: '{queue="forgotten"}', value: 2 }
