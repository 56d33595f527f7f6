"""Keeps a member with ``--backup-to`` from starting a new cluster beside backups."""

from __future__ import annotations

import os

from kvorum._common.member_env_file import DirectoryMode, find_directory_mode
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import BadInitialClusterError


async def check_cluster_creation(config: ServerConfig) -> None:
    """Raises BadInitialClusterError."""
    # The instances of embed.join have checked this together, and one may have a backup by now.
    is_decided = find_directory_mode(os.path.dirname(config.data_dir)) is DirectoryMode.JOIN
    if is_decided or not config.backup_to:
        return
    from kvorum._operations.backup.advice import Caller
    from kvorum._operations.backup.errors import BackupError
    from kvorum._operations.backup.unused_archive import require_no_backups

    try:
        await require_no_backups(config.backup_to, Caller.TOOL)
    except BackupError as error:
        raise BadInitialClusterError(str(error)) from None
