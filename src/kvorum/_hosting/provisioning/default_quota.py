"""Chooses the default quota from the disk of a member's directory.

``kvorum up``, ``embed.join`` and the Helm chart choose it when they create a cluster, and
``embed.local`` at every start. A quarter of the disk, and at least 768 MiB, is left for the log and
other files.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.config.disk_budget import choose_quota_bytes


def choose_quota(directory: str, data_dir: str) -> int:
    """Return the quota in bytes. ``data_dir`` need not exist yet."""
    usage, database = shutil.disk_usage(directory), Path(data_dir, "member", "snap", DB_FILE_NAME)
    return choose_quota_bytes(
        usage.total, usage.free, database.stat().st_size if database.exists() else 0
    )
