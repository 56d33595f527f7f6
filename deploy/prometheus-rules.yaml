# Alerts for Kvorum and etcd members, based on the metrics they share. tests/e2e/deploy/alerts.yaml triggers each alert.
# A target counts as a member if it has reported a member's metrics within a week, or by the name of its job.
# docs/operations/monitoring.md says what to do about each alert.
groups:
  - name: kvorum
    rules:
      - alert: KvorumMemberDown
        expr: (up{job=~".*(kvorum|etcd).*"} or up and on (job, instance) max_over_time(etcd_server_has_leader[1w])) == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          description: The cluster can survive fewer failures. Start the member, or replace it.

      - alert: KvorumMajorityLost
        expr: avg by (job) (up{job=~".*(kvorum|etcd).*"} or up and on (job, instance) max_over_time(etcd_server_has_leader[1w])) <= 0.5
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has lost its majority"
          description: All writes fail. Start members until more than half of them are running.

      - alert: KvorumNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has no leader"
          description: It cannot serve writes or linearizable reads. Either most members are down, or it cannot reach them.

      - alert: KvorumLeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} leader changes in 15 minutes"
          description: Writes stall during each election. Check for overloaded CPUs, slow disks and network problems.

      - alert: KvorumHeartbeatsLate
        expr: increase(etcd_server_heartbeat_send_failures_total[5m]) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is the leader and is sending heartbeats late"
          description: The machine is overloaded, or its disk is too slow. This can trigger an election.

      - alert: KvorumDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to sync its log"
          description: This is the 99th percentile, and every write waits for a sync. Give the member a dedicated disk.

      - alert: KvorumDatabaseNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The database of {{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota"
          description: At 100%, writes are rejected. Compact and defragment, or raise quota-backend-bytes.

      - alert: KvorumDiskNearlyFull
        expr: kvorum_disk_free_bytes < 2 * etcd_mvcc_db_total_size_in_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space"
          description: A member exits if it cannot write to its disk. A snapshot for another member may need as much space as the database.

      - alert: KvorumLogDiskNearlyFull
        expr: kvorum_wal_disk_free_bytes < 128 * 1024 * 1024
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk space for its log"
          description: A member exits if it cannot create the next file of its log, which takes 64 MB.

      - alert: KvorumClockWrong
        expr: abs(kvorum_peer_clock_difference_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clocks of {{ $labels.instance }} and member {{ $labels.To }} differ by {{ $value | humanizeDuration }}"
          description: Certificate and token expiry depends on the clocks. Check that both machines synchronize with a time server.

      - alert: KvorumCertificateEnds
        expr: kvorum_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.file }} expires in {{ $value | humanizeDuration }}"
          description: Replace the certificate file. Members reload it without a restart.

      - alert: KvorumAlarm
        expr: etcd_debugging_server_alarms == 1
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.server_id }} has the alarm {{ $labels.alarm_type }}"
          description: NOSPACE means that the quota is exceeded and writes are rejected. CORRUPT means that the members' data differs, so replace the corrupt member.

      - alert: KvorumFileDescriptorsShort
        expr: process_open_fds / process_max_fds > 0.8 and on (job, instance) etcd_server_has_leader
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: When they run out, clients and peers cannot connect. Raise LimitNOFILE, or find the client that opens too many connections.

      - alert: KvorumFault
        expr: increase(kvorum_server_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has failed requests because of an internal error"
          description: Its log has an error with a stack trace. Please report it.

      - alert: KvorumBackupError
        expr: max by (job) (kvorum_backup_errors) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "A member of {{ $labels.job }} reports a problem with the backups"
          description: Run `kvorumctl backup list` to see the error.

      # Every member with --backup-to has kvorum_backup_waiting_bytes, but only the one that takes the backups has
      # their ages. So these two alerts also fire if no member takes backups, or if no test has ever succeeded.
      - alert: KvorumBackupLate
        expr: count by (job) (kvorum_backup_waiting_bytes) unless min by (job) (kvorum_backup_age_seconds{of="changes"}) < 300
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Recent changes in {{ $labels.job }} are not backed up"
          description: Changes normally reach the archive within 10 seconds. Run `kvorumctl backup list` to see the error.

      - alert: KvorumBackupUntested
        expr: count by (job) (kvorum_backup_waiting_bytes) unless min by (job) (kvorum_backup_age_seconds{of="test"}) < 3 * 86400
        for: 1h
        labels: { severity: critical }
        annotations:
          summary: "No backup of {{ $labels.job }} has passed a test in the last three days"
          description: The backups may not be restorable. Run `kvorumctl backup test` to find out why.

      # These two need a job that scrapes /metrics/queues. Every member reports the same queues.
      - alert: KvorumQueueSetAside
        expr: max by (job, kind, prefix, queue) (kvorum_queue_set_aside) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The queue {{ $labels.queue }} has set aside {{ $value }} of its tasks or jobs"
          description: No worker tries them again. Run `kvorumctl queues NAME --list`, fix the cause, and then use `--retry ID` or `--delete ID`.

      # The workers of a Queue may poll, for example from an hourly cron job.
      - alert: KvorumQueueUnserved
        expr: >-
          max by (job, kind, prefix, queue) (kvorum_queue_unserved_age_seconds{kind="celery"}) > 300
          or max by (job, kind, prefix, queue) (kvorum_queue_unserved_age_seconds{kind="queue"}) > 4200
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "The backlog of the queue {{ $labels.queue }} has had no worker for {{ $value | humanizeDuration }}"
          description: Run `kvorumctl queues` to see which workers have died and which queues the others serve, and start one for this queue.
