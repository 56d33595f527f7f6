# Alerts on members of Kvorum or etcd, by the metrics that both have. tests/e2e/deploy/alerts.yaml fires each.
# `up` knows them by their scrape job, which must have "kvorum" or "etcd" in its name.
groups:
  - name: kvorum
    rules:
      - alert: KvorumMemberDown
        expr: up{job=~".*(kvorum|etcd).*"} == 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: The cluster can bear fewer losses. Start the member, or replace it.

      - alert: KvorumMajorityLost
        expr: sum by (job) (up{job=~".*(kvorum|etcd).*"}) <= count by (job) (up{job=~".*(kvorum|etcd).*"}) / 2
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.job }} has lost its majority"
          description: Nothing can be written. Start members until more than half of them run.

      - alert: KvorumNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader"
          description: It can neither write nor read what is newest. Either most members are down, or it cannot reach them.

      - alert: KvorumLeaderChangesOften
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value | humanize }} new leaders in 15 minutes"
          description: Writes wait at each change. Look for members that are short of CPU or disk, and for a bad network.

      - alert: KvorumHeartbeatsLate
        expr: increase(etcd_server_heartbeat_send_failures_total[5m]) > 5
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} leads, and sends its heartbeats late"
          description: The machine is too busy, or its disk too slow. The next step is a change of leaders.

      - alert: KvorumDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes {{ $value | humanizeDuration }} to have its log on disk"
          description: One in a hundred syncs takes that long, and each write waits for one. Give the member a disk of its own.

      - alert: KvorumDatabaseNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The database of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its quota"
          description: At 100 % nothing can be written. Compact and defragment, or raise --quota-backend-bytes.

      - alert: KvorumDiskNearlyFull
        expr: kvorum_disk_free_bytes < 2 * etcd_mvcc_db_total_size_in_bytes
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of free disk"
          description: A member that cannot write to its disk ends. A snapshot for another member may take as much as the database.

      - alert: KvorumClockWrong
        expr: abs(kvorum_peer_clock_difference_seconds) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The clocks of {{ $labels.instance }} and member {{ $labels.To }} differ by {{ $value | humanizeDuration }}"
          description: Certificates and tokens are judged by them. Look whether both machines still ask a time server.

      - alert: KvorumCertificateEnds
        expr: kvorum_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.file }} ends in {{ $value | humanizeDuration }}"
          description: Put a new certificate in its place. Members take it up without a restart.

      - alert: KvorumAlarm
        expr: etcd_debugging_server_alarms == 1
        labels: { severity: critical }
        annotations:
          summary: "Member {{ $labels.server_id }} has the alarm {{ $labels.alarm_type }}"
          description: NOSPACE, a full quota, ends writing. CORRUPT says that members differ, so replace the one that is wrong.

      - alert: KvorumFileDescriptorsShort
        expr: process_open_fds{job=~".*(kvorum|etcd).*"} / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: Without one, no client and no peer can connect. Raise LimitNOFILE, or find who opens so many connections.

      - alert: KvorumFault
        expr: increase(kvorum_server_failures_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has ended calls by a fault of its own"
          description: Its log has an error with a stack trace. Please report it.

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
