"""Decides whether ``--force-new-cluster`` takes effect. No other module reads the flag.

The flag removes all other members, and skips the checks for a lost log. It is meant for a single
start. If it were obeyed after being left in a unit file, the next start would remove all members
that have joined since, and with them every write that this member does not have.
"""

from __future__ import annotations

from pathlib import Path

from kvorum._common.fsync import fsync_directory
from kvorum._common.log import get_logger
from kvorum._member.config import ServerConfig
from kvorum._member.wal.segment_names import wal_exists

lg = get_logger()


def should_force_new_cluster(config: ServerConfig) -> bool:
    """Return whether ``--force-new-cluster`` takes effect at this start. The result is false once
    the start has succeeded."""
    has_log = wal_exists(Path(config.wal_path))
    return config.force_new_cluster and has_log and not _get_marker_path(config).exists()


def record_force_new_cluster_flag(config: ServerConfig) -> None:
    """Record whether ``--force-new-cluster`` is set, so that it only takes effect again after a
    start without it. Only call this while no other process can be using the directory. Raises
    OSError."""
    marker = _get_marker_path(config)
    if marker.exists() is config.force_new_cluster:
        return
    if config.force_new_cluster:
        marker.touch()
    else:
        marker.unlink()
    fsync_directory(marker.parent)


def warn_if_force_flag_ignored(config: ServerConfig) -> None:
    """Log a warning if the flag is set, but has already been used."""
    if config.force_new_cluster and _get_marker_path(config).exists():
        lg.warn(
            "ignored --force-new-cluster, because this member was already started with it last"
            " time. Remove it from this member's settings. To force a new cluster again, first"
            " start once without it, or delete this file",
            path=str(_get_marker_path(config)),
        )


def _get_marker_path(config: ServerConfig) -> Path:
    return Path(config.member_dir) / "forced-new-cluster"
