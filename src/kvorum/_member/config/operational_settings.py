"""Settings for metrics, backups, logs, traces and other features, and unsafe settings."""

from __future__ import annotations

from typing import ClassVar

from kvorum._member.config.setting_spec import setting, settings_section
from kvorum._member.config.value_types import STRING_SET, UINT, ChoiceType, LogLevelType
from kvorum._wire.net.urls import URL


@settings_section
class MonitoringSettings:
    """Settings for metrics, profiling and the dashboard."""

    SECTION: ClassVar[str] = "Profiling and Monitoring"

    enable_pprof: bool = setting(False, "Serve profiling data at /debug/pprof/.")
    metrics: str = setting(
        "basic",
        "Level of detail at /metrics: basic, or extensive to add histograms of gRPC latencies.",
    )
    listen_metrics_urls: tuple[URL, ...] = setting(
        (),
        "Additional URLs to listen on for /metrics and the health endpoints. They serve no keys, "
        "so monitoring does not need access to the client port.",
    )
    ui: str = setting(
        "read",
        "Dashboard at /ui/: off, read, or write to also allow changing keys. Kvorum only.",
        kind=ChoiceType("off", "read", "write"),
    )


@settings_section
class BackupSettings:
    """Settings for backups, which etcd does not have."""

    SECTION: ClassVar[str] = "Backups"

    backup_to: str = setting(
        "",
        "Where to store continuous backups, such as s3://bucket/prefix or file:///backups. "
        "Kvorum only.",
    )
    backup_full: float = setting(86400.0, "Interval between full backups. Kvorum only.")
    backup_keep: str = setting(
        "2d,30daily,12monthly",
        "How long to keep all backups, and how many daily, weekly and monthly full backups to "
        "keep after that; empty to keep everything. Without this flag, the last value that "
        "the cluster or its ancestor had applies. Kvorum only.",
    )
    backup_recipient: str = setting(
        "",
        'Public key (age) to encrypt backups for, or "off" to stop encrypting. Without this flag, '
        "the last value that the cluster or its ancestor had applies. Kvorum only.",
    )
    backup_signing_key: str = setting(
        "",
        "File with the Ed25519 key that signs backups. All members must use the same key. Without "
        "one, anyone who can write to the archive can forge backups. Kvorum only.",
    )


@settings_section
class AutopilotSettings:
    """Settings for the autopilot, which etcd does not have."""

    SECTION: ClassVar[str] = "Autopilot"

    autopilot: bool = setting(
        False,
        "Free space before the quota is reached, and move leadership away from a slow disk. Set "
        "this on every member. Kvorum only.",
    )
    autopilot_min_history: float = setting(
        300.0, "The autopilot never compacts history that is newer than this. Kvorum only."
    )


@settings_section
class LoggingSettings:
    """Settings for the log."""

    SECTION: ClassVar[str] = "Logging"

    logger: str = setting("zap", "Name of etcd's logging library. Only zap is accepted.")
    log_outputs: tuple[str, ...] = setting(
        ("default",),
        "Where to write the log: default, stderr, stdout, systemd/journal, or paths of files, "
        "separated by commas. default means stderr.",
        kind=STRING_SET,
        zero_is_default=True,
    )
    log_level: str = setting(
        "info",
        "Minimum level of log lines: debug, info, warn, error, panic or fatal. debug also "
        "enables the pprof and trace pages. Overrides `kvorumctl config set`.",
        kind=LogLevelType("debug", "info", "warn", "error", "dpanic", "panic", "fatal"),
    )
    log_format: str = setting("json", "Format of the log: json or console.")
    enable_log_rotation: bool = setting(
        False, "Rotate the log file. log-outputs must contain exactly one file."
    )
    log_rotation_config_json: str = setting(
        '{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}',
        "Settings of the log rotation, as JSON: maxsize (MB), maxage (days), maxbackups, "
        "localtime, compress.",
    )
    warning_unary_request_duration: float = setting(
        0.3,
        "Log unary requests that take longer than this; 0 means 300ms.",
        zero_is_default=True,
    )


@settings_section
class TracingSettings:
    """Settings for OpenTelemetry traces."""

    SECTION: ClassVar[str] = "Distributed tracing"

    enable_distributed_tracing: bool = setting(False, "Send OpenTelemetry traces.")
    distributed_tracing_address: str = setting(
        "localhost:4317", "Address of the OpenTelemetry collector."
    )
    distributed_tracing_service_name: str = setting(
        "etcd", "Service name in traces. Use the same name on all members."
    )
    distributed_tracing_instance_id: str = setting(
        "", "Instance ID in traces. It must be unique for each member."
    )
    distributed_tracing_sampling_rate: int = setting(
        0, "Number of sampled spans per million, from 0 to 1000000."
    )


@settings_section
class CheckAndTuningSettings:
    """Settings for checks, batches and warnings."""

    SECTION: ClassVar[str] = "Features"

    corrupt_check_time: float = setting(
        0.0,
        "Interval at which the leader compares hashes of all members' keys, and raises a CORRUPT "
        "alarm if they differ; 0 disables this. Kvorum's own checks run regardless: see "
        "self-check-interval.",
    )
    self_check_interval: float = setting(
        86400.0,
        "Interval at which each member checks its whole database, and compares it with the other "
        "members; 0 disables this, and the continuous comparison. Kvorum only.",
    )
    compact_hash_check_time: float = setting(
        60.0,
        "Interval between the leader's checks of compaction hashes. It must be greater than "
        "0. Only used with the feature gate CompactHashCheck.",
    )
    compaction_batch_limit: int = setting(
        1000,
        "Maximum number of revisions that a compaction deletes in one batch; 0 means 1000. "
        "Smaller batches delay requests less, but the compaction takes longer.",
        zero_is_default=True,
    )
    peer_skip_client_san_verification: bool = setting(
        False, "Do not check the host names (SANs) in the certificates of connecting members."
    )
    watch_progress_notify_interval: float = setting(
        600.0,
        "Interval at which idle watches receive the current revision, if they have asked for "
        "progress notifications; 0 means 10m. The minimum is 100ms.",
        zero_is_default=True,
    )
    warning_apply_duration: float = setting(
        0.1, "Log requests that take longer than this to apply."
    )
    bootstrap_defrag_threshold_megabytes: int = setting(
        0,
        "Defragment the database at startup if this frees at least this number of megabytes; "
        "0 disables this.",
        kind=UINT,
    )
    max_learners: int = setting(
        1,
        "Maximum number of learners in the cluster. A learner is a member that receives the data, "
        "but does not vote until it is promoted.",
    )
    compaction_sleep_interval: float = setting(
        0.01,
        "Pause between batches of a compaction, which leaves time for requests; 0 means 10ms.",
        zero_is_default=True,
    )
    downgrade_check_time: float = setting(
        5.0, "Interval between checks whether the cluster is being downgraded."
    )
    snapshot_catchup_entries: int = setting(
        5000,
        "Number of applied log entries to keep in memory for slow followers. A follower that is "
        "further behind receives a copy of the whole database. Fewer entries are kept if they are "
        "very large.",
        kind=UINT,
    )


@settings_section
class UnsafeSettings:
    """Settings that can cause the loss of data."""

    SECTION: ClassVar[str] = "Unsafe feature"

    force_new_cluster: bool = setting(
        False,
        "Start a new cluster that has this member's data, and no other members. Use this only if "
        "a majority is lost for good, and stop all other members first. Writes that had not "
        "reached this member are lost.",
    )
    unsafe_no_fsync: bool = setting(
        False,
        "Never call fsync. If the machine crashes, acknowledged writes can be lost. Use this only "
        "for tests.",
    )
