"""Decides whether ``--force-new-cluster`` takes effect. No other module reads the flag.

The flag removes all other members, and skips the checks for a lost log. It is meant for a single
start. If it were obeyed after being left in a unit file, the next start would remove all members
that have joined since, and with them every write that this member does not have.
"""

from __future__ import annotations

from pathlib import Path

from kvorum.common.config import ServerConfig
from kvorum.common.directories import fsync_directory
from kvorum.common.log import get_logger
from kvorum.member.wal.names import exists

lg = get_logger()


def forces_new_cluster(config: ServerConfig) -> bool:
    """Return whether ``--force-new-cluster`` takes effect at this start. Once the files are open,
    use `Booted.was_forced` instead."""
    has_log = exists(Path(config.wal_path))
    return config.force_new_cluster and has_log and not _marker(config).exists()


def record_force_flag(config: ServerConfig) -> None:
    """Record whether ``--force-new-cluster`` is set, so that it only takes effect again after a
    start without it. Raises OSError."""
    marker = _marker(config)
    if marker.exists() is config.force_new_cluster:
        return
    if config.force_new_cluster:
        marker.touch()
    else:
        marker.unlink()
    fsync_directory(marker.parent)


def check_force_flag(config: ServerConfig) -> None:
    """Warn about a flag that is left over. A start without it counts even if it then fails, because
    a member with a lost log cannot start otherwise. Raises OSError."""
    if not config.force_new_cluster:
        record_force_flag(config)
    elif _marker(config).exists():
        lg.warn(
            "ignored --force-new-cluster, because this member was already started with it last"
            " time. Remove it from this member's settings. To force a new cluster again, start once"
            " without it, and then with it"
        )


def _marker(config: ServerConfig) -> Path:
    return Path(config.member_dir) / "forced-new-cluster"
