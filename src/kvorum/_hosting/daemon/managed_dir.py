"""What a member's process does only if ``kvorum up`` or ``embed.join`` manages its directory. Other
members never import the modules for that."""

from __future__ import annotations

import asyncio
import fcntl
import os
from pathlib import Path
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.member_env_file import DirectoryMode
from kvorum._common.thread_pool import poll_in_thread
from kvorum._hosting.assembly.format_check import check_data_format
from kvorum._hosting.assembly.member import Member
from kvorum._hosting.provisioning.errors import SetupError
from kvorum._hosting.provisioning.member_dir import find_member_dir_by_data_dir
from kvorum._member.backend import DB_FILE_NAME
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import StartError
from kvorum._member.server.repair import datadir_manifest
from kvorum._member.wal.segment_names import wal_exists

RECOVERY_POLL_SECONDS: Final = 1.0

lg = get_logger()


async def prepare_start(config: ServerConfig) -> None:
    """Wait for a recovery, and back up a cluster that was just recovered or restored. Raises
    StartError, ConfigError and OSError."""
    if (member_dir := find_member_dir_by_data_dir(config.data_dir)) is None:
        return
    from kvorum._hosting.provisioning.recovery_files import RecoveryFiles

    check_data_format(config.data_dir)
    files = RecoveryFiles(member_dir)
    while files.is_running():  # noqa: ASYNC110 - another process holds the lock
        await asyncio.sleep(RECOVERY_POLL_SECONDS / 10)
    files.finish()
    if config.backup_to and _has_data_but_never_ran(config):
        from kvorum._hosting.provisioning.archive_restore import store_first_backup

        try:
            await store_first_backup(config)
        except SetupError as error:
            raise StartError(str(error)) from None


def _has_data_but_never_ran(config: ServerConfig) -> bool:
    return (
        wal_exists(Path(config.wal_path))
        and os.path.exists(os.path.join(config.snap_dir, DB_FILE_NAME))
        and not os.path.exists(os.path.join(config.member_dir, datadir_manifest.FILE_NAME))
    )


async def wait_for_locked_database(config: ServerConfig) -> bool:
    """Return whether to start again after the database was locked. ``kvorumctl recover`` first only
    reads it, and later takes it over. If another member has it, waiting would not help."""
    from kvorum._hosting.provisioning.recovery_files import RecoveryFiles

    if (member_dir := find_member_dir_by_data_dir(config.data_dir)) is None:
        return False
    if not _has_only_readers(os.path.join(config.snap_dir, DB_FILE_NAME)):
        return RecoveryFiles(member_dir).is_running()
    lg.warn("waiting for a command that reads the database")
    await asyncio.sleep(RECOVERY_POLL_SECONDS)
    return True


def _has_only_readers(path: str) -> bool:
    try:
        with open(path, "rb") as database:
            fcntl.flock(database, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


async def wait_for_recovery_request(config: ServerConfig) -> None:
    """Return when ``kvorumctl recover`` needs the member's files."""
    member_dir = find_member_dir_by_data_dir(config.data_dir)
    # The process of embed.join exits instead, because its own state changes, too.
    if member_dir is None or member_dir.mode is not DirectoryMode.UP:
        await asyncio.Future[None]()
        return
    from kvorum._hosting.provisioning.recovery_files import RecoveryFiles

    await poll_in_thread(RecoveryFiles(member_dir).is_running, RECOVERY_POLL_SECONDS)
    lg.warn("stopping for `kvorumctl recover`; the member starts again afterwards")


async def maintain_member_list(config: ServerConfig, member: Member) -> None:
    """Keep the list of members in the directory current."""
    if (member_dir := find_member_dir_by_data_dir(config.data_dir)) is not None:
        from kvorum._hosting.provisioning.maintenance import sync_member_urls_to_env_file

        server = member.server
        await sync_member_urls_to_env_file(
            member_dir, server.state.cluster, server.consensus.raft.id
        )
