"""All metrics of a member, with etcd's names. Each member has one `MemberMetricGroups`::

    telemetry.mvcc.puts.value += 1
    telemetry.disk.wal_fsync.observe(seconds)

Each part of the member receives only its own group, such as ``telemetry.mvcc``.
"""

from __future__ import annotations

from typing import Final

from kvorum._common.metrics.types import (
    DEFAULT_BOUNDS,
    Counter,
    Gauge,
    Histogram,
    MetricFamily,
    MetricRegistry,
    exponential_buckets,
)

__all__ = ["Counter", "Gauge", "Histogram", "MemberMetricGroups", "MetricFamily"]

# The names, types and labels of metrics that start with ``etcd`` are etcd's, even where they look
# wrong, such as a gauge whose name ends in ``_total``. Dashboards and alerts rely on them.

# The bounds of histograms in seconds, as in etcd.
DISK_BUCKETS: Final = exponential_buckets(0.001, 2, 14)
APPLY_BUCKETS: Final = exponential_buckets(0.0001, 2, 20)
TRANSFER_BUCKETS: Final = exponential_buckets(0.1, 2, 10)
HASH_BUCKETS: Final = exponential_buckets(0.01, 2, 15)

GRPC_CODE_NAMES: Final = (
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
)
"""The names of the gRPC status codes, in the order of the codes."""


class AuthMetrics:
    """Users, roles and permissions."""

    def __init__(self, r: MetricRegistry) -> None:
        self.revision = r.gauge("etcd_debugging_auth_revision", "Revision of the auth store.")


class HealthMetrics:
    """The responses of /health, /livez and /readyz."""

    def __init__(self, r: MetricRegistry) -> None:
        self.successes = r.counter("etcd_server_health_success", "Successful /health checks.")
        self.failures = r.counter("etcd_server_health_failures", "Failed /health checks.")
        self.last_result = r.gauge_family(
            "etcd_server_healthcheck",
            "Last result of a livez or readyz check: 1 is good, 0 is bad.",
            "type",
            "name",
        )
        self.checks = r.counter_family(
            "etcd_server_healthchecks_total",
            "Checks of livez and readyz that were run.",
            "type",
            "name",
            "status",
        )


class ClusterMetrics:
    """The cluster's version and members."""

    def __init__(self, r: MetricRegistry) -> None:
        self.version = r.gauge_family(
            "etcd_cluster_version",
            "1 for the current cluster version, which is in the label.",
            "cluster_version",
        )
        self.known_peers = r.gauge_family(
            "etcd_network_known_peers",
            "1 for each member that this member knows.",
            "Local",
            "Remote",
        )
        self.is_learner = r.gauge("etcd_server_is_learner", "1 while this member is a learner.")


class PeerMetrics:
    """Connections between members. The labels are member IDs in hex."""

    def __init__(self, r: MetricRegistry) -> None:
        self.active = r.gauge_family(
            "etcd_network_active_peers",
            "1 while this member is connected to the peer.",
            "Local",
            "Remote",
        )
        self.disconnected = r.counter_family(
            "etcd_network_disconnected_peers_total",
            "Times that the connection to a peer was lost.",
            "Local",
            "Remote",
        )
        self.sent_bytes = r.counter_family(
            "etcd_network_peer_sent_bytes_total", "Bytes sent to a peer.", "To"
        )
        self.received_bytes = r.counter_family(
            "etcd_network_peer_received_bytes_total", "Bytes received from a peer.", "From"
        )
        self.sent_failures = r.counter_family(
            "etcd_network_peer_sent_failures_total", "Sends to a peer that failed.", "To"
        )
        self.received_failures = r.counter_family(
            "etcd_network_peer_received_failures_total", "Failures to receive from a peer.", "From"
        )
        self.round_trip = r.histogram_family(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time of probes to a peer.",
            exponential_buckets(0.0001, 2, 16),
            "To",
        )
        self.clock_difference = r.gauge_family(
            "kvorum_peer_clock_difference_seconds", "The local clock minus the peer's clock.", "To"
        )


class SnapshotTransferMetrics:
    """Database snapshots between members."""

    def __init__(self, r: MetricRegistry) -> None:
        self.sent = r.counter_family(
            "etcd_network_snapshot_send_success", "Snapshots sent successfully.", "To"
        )
        self.sending = r.gauge_family(
            "etcd_network_snapshot_send_inflights_total", "Snapshots being sent.", "To"
        )
        self.send_failures = r.counter_family(
            "etcd_network_snapshot_send_failures", "Snapshots that failed to send.", "To"
        )
        self.send_seconds = r.histogram_family(
            "etcd_network_snapshot_send_total_duration_seconds",
            "Time to send a snapshot.",
            TRANSFER_BUCKETS,
            "To",
        )
        self.received = r.counter_family(
            "etcd_network_snapshot_receive_success", "Snapshots received successfully.", "From"
        )
        self.receiving = r.gauge_family(
            "etcd_network_snapshot_receive_inflights_total", "Snapshots being received.", "From"
        )
        self.receive_failures = r.counter_family(
            "etcd_network_snapshot_receive_failures", "Snapshots that failed to arrive.", "From"
        )
        self.receive_seconds = r.histogram_family(
            "etcd_network_snapshot_receive_total_duration_seconds",
            "Time to receive a snapshot.",
            TRANSFER_BUCKETS,
            "From",
        )


class SnapshotFileMetrics:
    """Snapshot files."""

    def __init__(self, r: MetricRegistry) -> None:
        self.marshal = r.histogram(
            "etcd_debugging_snap_save_marshalling_duration_seconds",
            "Time to encode a Raft snapshot.",
            DISK_BUCKETS,
        )
        self.save = r.histogram(
            "etcd_debugging_snap_save_total_duration_seconds",
            "Time to save a Raft snapshot.",
            DISK_BUCKETS,
        )
        self.fsync = r.histogram(
            "etcd_snap_fsync_duration_seconds", "Time to sync a Raft snapshot file.", DISK_BUCKETS
        )
        self.db_save = r.histogram(
            "etcd_snap_db_save_total_duration_seconds",
            "Time to save a received database snapshot.",
            TRANSFER_BUCKETS,
        )
        self.db_fsync = r.histogram(
            "etcd_snap_db_fsync_duration_seconds",
            "Time to sync a received database snapshot.",
            DISK_BUCKETS,
        )


class ClientTrafficMetrics:
    """Client traffic, and the loop that sends watch events."""

    def __init__(self, r: MetricRegistry) -> None:
        prefix = "etcd_debugging_server_watch_send_loop_"
        self.sent_bytes = r.counter(
            "etcd_network_client_grpc_sent_bytes_total", "Bytes of messages sent to clients."
        )
        self.received_bytes = r.counter(
            "etcd_network_client_grpc_received_bytes_total",
            "Bytes of messages received from clients.",
        )
        self.stream_failures = r.counter_family(
            "etcd_network_server_stream_failures_total",
            "Client streams that failed.",
            "Type",
            "API",
        )
        self.requests = r.counter_family(
            "etcd_server_client_requests_total",
            "Calls by kind (unary or stream) and API version of the client.",
            "type",
            "client_api_version",
        )
        self.watch_send = r.histogram(
            prefix + "watch_stream_duration_seconds",
            "Time to send a watch response with events.",
            DISK_BUCKETS,
        )
        self.watch_send_per_event = r.histogram(
            prefix + "watch_stream_duration_per_event_seconds",
            "Time to send a watch response, divided by its number of events.",
            DISK_BUCKETS,
        )
        self.control_send = r.histogram(
            prefix + "control_stream_duration_seconds",
            "Time to send a watch control response.",
            DISK_BUCKETS,
        )
        self.progress_send = r.histogram(
            prefix + "progress_duration_seconds",
            "Time to send a round of progress notifications.",
            DISK_BUCKETS,
        )


class ServerMetrics:
    """The member itself: leadership, proposals, reads, applies."""

    def __init__(self, r: MetricRegistry) -> None:
        self._register_leadership_metrics(r)
        self._register_proposal_metrics(r)
        self._register_status_metrics(r)
        self._register_request_metrics(r)

    def _register_leadership_metrics(self, r: MetricRegistry) -> None:
        self.has_leader = r.gauge("etcd_server_has_leader", "1 while a leader is known.")
        self.is_leader = r.gauge("etcd_server_is_leader", "1 while this member is the leader.")
        self.leader_changes = r.counter(
            "etcd_server_leader_changes_seen_total", "Leader changes seen."
        )
        self.promote_failures = r.counter_family(
            "etcd_server_learner_promote_failures", "Promotions refused, by reason.", "Reason"
        )
        self.promote_successes = r.counter(
            "etcd_server_learner_promote_successes",
            "Learners that this member has promoted as the leader.",
        )
        self.late_heartbeats = r.counter(
            "etcd_server_heartbeat_send_failures_total",
            "Heartbeats sent late: a sign of overload.",
        )

    def _register_proposal_metrics(self, r: MetricRegistry) -> None:
        self.snapshot_applying = r.gauge(
            "etcd_server_snapshot_apply_in_progress_total",
            "1 while an incoming snapshot is applied.",
        )
        self.committed = r.gauge(
            "etcd_server_proposals_committed_total", "Index of the last committed entry."
        )
        self.applied = r.gauge(
            "etcd_server_proposals_applied_total", "Index of the last applied entry."
        )
        self.pending = r.gauge(
            "etcd_server_proposals_pending",
            "Proposals (such as writes) that are waiting for their result.",
        )
        self.failed = r.counter("etcd_server_proposals_failed_total", "Proposals that failed.")

    def _register_status_metrics(self, r: MetricRegistry) -> None:
        self.version = r.gauge_family(
            "etcd_server_version",
            "Always 1. The label is the etcd version that the member is compatible with.",
            "server_version",
        )
        self.go_version = r.gauge_family(
            "etcd_server_go_version",
            "Always 1. The label is the version of Python.",
            "server_go_version",
        )
        self.id = r.gauge_family(
            "etcd_server_id", "Always 1. The label is the member's ID in hex.", "server_id"
        )
        self.feature_enabled = r.gauge_family(
            "etcd_server_feature_enabled", "1 or 0 for each feature gate.", "name", "stage"
        )
        self.alarms = r.gauge_family(
            "etcd_debugging_server_alarms",
            "1 for an active alarm, 0 once it is disarmed.",
            "server_id",
            "alarm_type",
        )
        self.quota = r.gauge(
            "etcd_server_quota_backend_bytes", "The database's quota (--quota-backend-bytes)."
        )
        self.disk_free = r.gauge_family("kvorum_disk_free_bytes", "Free disk space for the data.")
        self.wal_disk_free = r.gauge_family(
            "kvorum_wal_disk_free_bytes",
            "Free disk space for the log, if --wal-dir is on a separate disk.",
        )
        self.operation_progress = r.gauge_family(
            "kvorum_operation_progress_ratio",
            "Estimated progress of a running defragmentation, compaction or hash, from 0 to 1.",
            "operation",
        )
        self.major_faults = r.counter(
            "kvorum_event_loop_major_faults_total",
            "Reads from disk that the event loop waited for, because a page was not in memory.",
        )
        self.repaired_records = r.counter(
            "kvorum_damaged_records_repaired_total",
            "Damaged records replaced with copies from other members.",
        )
        self.last_agreement_time = r.gauge(
            "kvorum_members_agreed_timestamp_seconds",
            "When this member last had the same data as a majority, and no member differed, as a"
            " Unix time.",
        )
        self.last_scrub_time = r.gauge(
            "kvorum_scrub_timestamp_seconds",
            "When this member last checked its whole database without finding a fault, as a Unix"
            " time.",
        )
        self.certificate_expiry = r.gauge_family(
            "kvorum_certificate_expiry_timestamp_seconds",
            "When a certificate in use expires, as a Unix time.",
            "use",
            "file",
        )
        self.fds_used = r.gauge("os_fd_used", "Open file descriptors.")
        self.fds_limit = r.gauge("os_fd_limit", "Limit of open file descriptors.")

    def _register_request_metrics(self, r: MetricRegistry) -> None:
        self.request_seconds = r.histogram_family(
            "etcd_server_request_duration_seconds",
            "Duration of requests.",
            DISK_BUCKETS,
            "type",
            "success",
        )
        self.slow_reads = r.counter(
            "etcd_server_slow_read_indexes_total",
            "Leader confirmations for linearizable reads that were retried.",
        )
        self.failed_reads = r.counter(
            "etcd_server_read_indexes_failed_total",
            "Leader confirmations for linearizable reads that failed.",
        )
        self.slow_applies = r.counter(
            "etcd_server_slow_apply_total",
            "Requests that took longer to apply than --warning-apply-duration.",
        )
        self.apply_seconds = r.histogram_family(
            "etcd_server_apply_duration_seconds",
            "Time to apply a request, by storage version, operation and success.",
            APPLY_BUCKETS,
            "version",
            "op",
            "success",
        )
        self.range_seconds = r.histogram_family(
            "etcd_server_range_duration_seconds", "Duration of reads.", APPLY_BUCKETS, "success"
        )
        self.serving_failures = r.counter(
            "kvorum_server_failures_total",
            "Calls and connections that ended because of an internal error.",
        )


class MemoryBudgetMetrics:
    """The memory budget for requests and responses in progress."""

    def __init__(self, r: MetricRegistry) -> None:
        self.limit = r.gauge("kvorum_memory_budget_bytes", "The value of --memory-budget-bytes.")
        self.used = r.gauge_family(
            "kvorum_memory_budget_used_bytes",
            "Memory of running requests, of what clients retain (streams, watches), and of buffers"
            " (incomplete requests, unsent responses).",
            "kind",
        )
        self.refused = r.counter(
            "kvorum_memory_budget_refusals_total", "Calls and watches refused for lack of memory."
        )
        self.evicted = r.counter(
            "kvorum_memory_budget_evictions_total",
            "Streams and connections ended for lack of memory.",
        )


class BackupMetrics:
    """Backups.

    Only members that create backups have these metrics, and only while they are responsible for
    them.
    """

    def __init__(self, r: MetricRegistry) -> None:
        self.ages = r.gauge_family(
            "kvorum_backup_age_seconds",
            "Time since the archive received changes, since the last full backup, and since the"
            " last test.",
            "of",
        )
        self.pending_bytes = r.gauge_family(
            "kvorum_backup_waiting_bytes", "Changes that are waiting to be archived.", "archive"
        )
        self.errors = r.gauge(
            "kvorum_backup_errors", "Current problems with the backups that this member knows of."
        )


class AutopilotMetrics:
    """The autopilot. Only members with ``--autopilot`` have these metrics."""

    def __init__(self, r: MetricRegistry) -> None:
        self.actions = r.counter_family(
            "kvorum_autopilot_actions_total", "Actions that the autopilot has started.", "action"
        )
        self.failures = r.counter_family(
            "kvorum_autopilot_failures_total", "Autopilot actions that have failed.", "action"
        )
        self.paused = r.gauge("kvorum_autopilot_paused", "1 if the autopilot is paused.")
        self.blocked = r.gauge(
            "kvorum_autopilot_blocked",
            "1 on the leader if the database is filling up and the autopilot cannot free space.",
        )


class LeaseMetrics:
    """Leases that were granted, renewed, revoked or expired."""

    def __init__(self, r: MetricRegistry) -> None:
        self.granted = r.counter("etcd_debugging_lease_granted_total", "Leases granted.")
        self.revoked = r.counter("etcd_debugging_lease_revoked_total", "Leases revoked.")
        self.renewed = r.counter(
            "etcd_debugging_lease_renewed_total", "Lease renewals handled as the leader."
        )
        self.ttls = r.histogram(
            "etcd_debugging_lease_ttl_total",
            "TTLs of granted leases, in seconds.",
            exponential_buckets(1, 2, 24),
        )
        self.expired = r.counter("etcd_debugging_server_lease_expired_total", "Leases expired.")


class DiskMetrics:
    """The write-ahead log and the backend."""

    def __init__(self, r: MetricRegistry) -> None:
        self.wal_fsync = r.histogram(
            "etcd_disk_wal_fsync_duration_seconds",
            "Time to sync the write-ahead log to disk. Every write waits for this.",
            DISK_BUCKETS,
        )
        self.wal_write = r.histogram(
            "etcd_disk_wal_write_duration_seconds",
            "Duration of writes to the write-ahead log.",
            DISK_BUCKETS,
        )
        self.wal_bytes = r.gauge(
            "etcd_disk_wal_write_bytes_total", "Bytes written to the write-ahead log."
        )
        self.commit = r.histogram(
            "etcd_disk_backend_commit_duration_seconds",
            "Duration of database commits.",
            DISK_BUCKETS,
        )
        # These three are phases of a commit in bbolt. LMDB does not have them, so they stay at 0,
        # for etcd's dashboards.
        for phase in ("rebalance", "spill", "write"):
            name = f"etcd_debugging_disk_backend_commit_{phase}_duration_seconds"
            r.histogram(name, "Always 0 in Kvorum, which does not use bbolt.", DISK_BUCKETS)
        self.defrag = r.histogram(
            "etcd_disk_backend_defrag_duration_seconds",
            "Duration of defragmentations.",
            exponential_buckets(0.1, 2, 13),
        )
        self.snapshot = r.histogram(
            "etcd_disk_backend_snapshot_duration_seconds",
            "Duration of database snapshots.",
            exponential_buckets(0.01, 2, 17),
        )
        self.defragging = r.gauge("etcd_disk_defrag_inflight", "1 during a defragmentation.")


class MvccMetrics:
    """The versioned store and its watches."""

    def __init__(self, r: MetricRegistry) -> None:
        self._register_operation_metrics(r)
        self._register_watch_metrics(r)
        self._register_compaction_metrics(r)
        self._register_size_metrics(r)

    def _register_operation_metrics(self, r: MetricRegistry) -> None:
        self.ranges = r.counter("etcd_mvcc_range_total", "Reads seen by this member.")
        self.puts = r.counter("etcd_mvcc_put_total", "Puts seen by this member.")
        self.deletes = r.counter("etcd_mvcc_delete_total", "Deletes seen by this member.")
        self.txns = r.counter("etcd_mvcc_txn_total", "Transactions seen by this member.")
        self.keys = r.gauge("etcd_debugging_mvcc_keys_total", "Live keys.")
        self.revision = r.gauge("etcd_debugging_mvcc_current_revision", "Current revision.")
        self.put_bytes = r.gauge(
            "etcd_debugging_mvcc_total_put_size_in_bytes", "Bytes of keys and values put."
        )
        self.hash_seconds = r.histogram(
            "etcd_mvcc_hash_duration_seconds", "Time to hash the whole store.", HASH_BUCKETS
        )
        self.hash_rev_seconds = r.histogram(
            "etcd_mvcc_hash_rev_duration_seconds",
            "Time to hash the keys at a revision.",
            HASH_BUCKETS,
        )

    def _register_watch_metrics(self, r: MetricRegistry) -> None:
        self.watch_streams = r.gauge(
            "etcd_debugging_mvcc_watch_stream_total", "Open watch streams."
        )
        self.watchers = r.gauge("etcd_debugging_mvcc_watcher_total", "Open watches.")
        self.slow_watchers = r.gauge(
            "etcd_debugging_mvcc_slow_watcher_total", "Watches that lag behind."
        )
        self.events = r.counter("etcd_debugging_mvcc_events_total", "Events sent.")
        # This stays at 0, because a lagging watcher does not store events. It reads them from
        # history when it can send them.
        r.gauge("etcd_debugging_mvcc_pending_events_total", "Always 0 in Kvorum.")

    def _register_compaction_metrics(self, r: MetricRegistry) -> None:
        self.compact_revision = r.gauge(
            "etcd_debugging_mvcc_compact_revision", "Last compacted revision."
        )
        self.index_compaction_pause = r.histogram(
            "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
            "Pause of the index compaction.",
            exponential_buckets(0.5, 2, 14),
        )
        self.compaction_pause = r.histogram(
            "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
            "Pause of one batch of the database compaction.",
            exponential_buckets(1, 2, 13),
        )
        self.compaction_total = r.histogram(
            "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
            "Duration of database compactions.",
            exponential_buckets(100, 2, 14),
        )
        self.compaction_last = r.gauge(
            "etcd_debugging_mvcc_db_compaction_last",
            "Unix time of the last compaction since the start.",
        )
        self.compaction_keys = r.counter(
            "etcd_debugging_mvcc_db_compaction_keys_total", "Keys removed by compaction."
        )

    def _register_size_metrics(self, r: MetricRegistry) -> None:
        self.db_size = r.gauge(
            "etcd_mvcc_db_total_size_in_bytes", "Size of the database, which the quota limits."
        )
        self.db_in_use = r.gauge(
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "Part of the database that is in use. Defragmentation frees the rest.",
        )
        self.read_txns = r.gauge(
            "etcd_mvcc_db_open_read_transactions", "Open read transactions of the backend."
        )


class GrpcMetrics:
    """The metrics of the Prometheus interceptor in Go's gRPC library.

    `extensive` adds the handling times, like ``--metrics=extensive`` in etcd.
    """

    _METHOD_LABELS = ("grpc_method", "grpc_service", "grpc_type")

    def __init__(self, r: MetricRegistry, *, extensive: bool) -> None:
        self.started = r.counter_family(
            "grpc_server_started_total", "Calls started.", *self._METHOD_LABELS
        )
        self.handled = r.counter_family(
            "grpc_server_handled_total",
            "Calls completed, by status code.",
            "grpc_code",
            *self._METHOD_LABELS,
        )
        self.received = r.counter_family(
            "grpc_server_msg_received_total",
            "Messages received from clients.",
            *self._METHOD_LABELS,
        )
        self.sent = r.counter_family(
            "grpc_server_msg_sent_total", "Messages sent to clients.", *self._METHOD_LABELS
        )
        self.handling_seconds: MetricFamily[Histogram] | None = None
        if extensive:
            self.handling_seconds = r.histogram_family(
                "grpc_server_handling_seconds",
                "Duration of calls. Only with --metrics=extensive.",
                DEFAULT_BOUNDS,
                *self._METHOD_LABELS,
            )


def _register_placeholder_metrics(r: MetricRegistry) -> None:
    """Declare the metrics for the v2 store, which Kvorum does not have, and for the gRPC proxy,
    which is a separate program.

    etcd's server also includes them, with the value 0.
    """
    r.counter_family("etcd_debugging_store_reads_total", "Reads by action.", "action")
    r.counter_family("etcd_debugging_store_writes_total", "Writes by action.", "action")
    r.counter_family("etcd_debugging_store_reads_failed_total", "Failed reads by action.", "action")
    r.counter_family(
        "etcd_debugging_store_writes_failed_total", "Failed writes by action.", "action"
    )
    r.counter("etcd_debugging_store_expires_total", "Keys that expired.")
    r.counter("etcd_debugging_store_watch_requests_total", "Watch requests.")
    r.gauge("etcd_debugging_store_watchers", "Watches open.")
    r.gauge("etcd_grpc_proxy_watchers_coalescing_total", "Watches merged by the proxy.")
    r.counter("etcd_grpc_proxy_events_coalescing_total", "Events merged by the proxy.")
    r.gauge("etcd_grpc_proxy_cache_keys_total", "Ranges in the cache.")
    r.gauge("etcd_grpc_proxy_cache_hits_total", "Hits in the cache.")
    r.gauge("etcd_grpc_proxy_cache_misses_total", "Misses in the cache.")


class MemberMetricGroups:
    """All metrics of one member, in groups. Each part of the member receives only its own group."""

    def __init__(self, *, extensive: bool = False) -> None:
        self.registry = r = MetricRegistry()
        self.auth = AuthMetrics(r)
        self.health = HealthMetrics(r)
        self.cluster = ClusterMetrics(r)
        self.peer = PeerMetrics(r)
        self.transfer = SnapshotTransferMetrics(r)
        self.snap = SnapshotFileMetrics(r)
        self.client = ClientTrafficMetrics(r)
        self.server = ServerMetrics(r)
        self.memory = MemoryBudgetMetrics(r)
        self.lease = LeaseMetrics(r)
        self.disk = DiskMetrics(r)
        self.mvcc = MvccMetrics(r)
        self.grpc = GrpcMetrics(r, extensive=extensive)
        _register_placeholder_metrics(r)
