"""Reports a member's settings, in the first lines of the log and at /debug/vars."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any, Final

from kvorum._common import buildinfo
from kvorum._member.config.server_config import ServerConfig
from kvorum._member.config.validation import parse_compaction_retention
from kvorum._member.config.value_types import format_go_duration
from kvorum._wire.net.urls import format_initial_cluster
from kvorum.version import ETCD_VERSION, VERSION

_REPORTED_SETTINGS: Final = """\
name data-dir wal-dir force-new-cluster initial-election-tick-advance snapshot-count max-wals
max-snapshots snapshot-catchup-entries initial-advertise-peer-urls listen-peer-urls
advertise-client-urls listen-client-urls listen-metrics-urls cors host-whitelist
initial-cluster-state initial-cluster-token quota-backend-bytes max-request-bytes
max-concurrent-streams pre-vote auto-compaction-mode max-learners v2-deprecation discovery-token
discovery-dial-timeout discovery-request-timeout discovery-keepalive-time
discovery-keepalive-timeout discovery-insecure-transport discovery-insecure-skip-tls-verify
discovery-cert discovery-key discovery-cacert"""
"""Settings that are reported under their own names. `_get_derived_log_fields` reports the
others."""


def build_startup_log_fields(config: ServerConfig, *, member_initialized: bool) -> dict[str, Any]:
    """Return the fields of etcd's log line ``starting an etcd server``. The Go version is replaced
    with Python's."""
    return {
        **_get_build_and_cpu_fields(),
        "member-initialized": member_initialized,
        **{
            name: _format_log_value(getattr(config, name.replace("-", "_")))
            for name in _REPORTED_SETTINGS.split()
        },
        **_get_derived_log_fields(config),
    }


def _format_log_value(value: Any) -> Any:
    # All settings that are floats are durations.
    if isinstance(value, float):
        return format_go_duration(value)
    return list(map(str, value)) if isinstance(value, tuple) else value


def _get_build_and_cpu_fields() -> dict[str, Any]:
    return {
        "etcd-version": ETCD_VERSION,
        "kvorum-version": VERSION,
        "git-sha": buildinfo.GIT_SHA,
        "go-version": buildinfo.get_python_version(),
        "go-os": buildinfo.get_go_os(),
        "go-arch": buildinfo.get_go_arch(),
        "max-cpu-set": _count_usable_cpus(),
        "max-cpu-available": os.cpu_count(),
    }


def _count_usable_cpus() -> int | None:
    """Return the number of CPUs that this process may use: all of them on systems without such a
    limit, such as macOS."""
    if get_affinity := getattr(os, "sched_getaffinity", None):
        with suppress(OSError):  # a sandbox may refuse the call
            return len(get_affinity(0))
    return os.cpu_count()


def _get_derived_log_fields(config: ServerConfig) -> dict[str, Any]:
    retention = parse_compaction_retention(config)
    # etcd stores a number of revisions as a duration, too, so it prints the number as nanoseconds.
    is_periodic = config.auto_compaction_mode == "periodic"
    retention_text = format_go_duration(retention if is_periodic else retention / 1_000_000_000)
    return {
        "wal-dir-dedicated": config.wal_dir,
        "member-dir": config.member_dir,
        "heartbeat-interval": format_go_duration(config.tick_seconds),
        "election-timeout": format_go_duration(config.election_ticks * config.tick_seconds),
        "local-address": config.local_address or "",
        "initial-cluster": _format_initial_cluster(config),
        "feature-gates": str(config.feature_gates),
        "initial-corrupt-check": config.feature_gates.is_enabled("InitialCorruptCheck"),
        "corrupt-check-time-interval": format_go_duration(config.corrupt_check_time),
        "compact-check-time-interval": format_go_duration(config.compact_hash_check_time),
        "auto-compaction-retention": retention_text,
        "auto-compaction-interval": retention_text,
        "downgrade-check-interval": format_go_duration(config.downgrade_check_time),
        "discovery-endpoints": ",".join(config.discovery_endpoints),
        "discovery-user": config.discovery_user.partition(":")[0],
    }


def _format_initial_cluster(config: ServerConfig) -> str:
    """Return the initial cluster, sorted. If it is invalid, return it unchanged: this is not an
    error, because a member that already has data does not use it."""
    try:
        return format_initial_cluster(config.initial_members)
    except ValueError:
        return config.initial_cluster
