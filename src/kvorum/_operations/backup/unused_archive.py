"""Keeps a new, empty cluster from taking the place of one that has backups. That is what would
happen to a deployment that has lost its directories."""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum._common.shell_commands import format_command
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.listing import is_in_timeline

_TIMEOUT_SECONDS: Final = 60.0


async def require_no_backups(url: str, caller: Caller) -> None:
    """Raise BackupError unless the archive responds, and has no backups of any release or key."""
    try:
        async with asyncio.timeout(_TIMEOUT_SECONDS):
            cluster = await _find_cluster_with_backups(Archive(url, create=True))
    except (BackupError, TimeoutError) as error:
        reason = str(error) or f"{url} is not responding"
        raise BackupError(f"cannot tell whether an earlier cluster has backups: {reason}") from None
    if cluster is not None:
        raise BackupError(
            f"the archive {url} has backups of cluster {cluster:x}, so an empty cluster was not"
            f" created. {_describe_options(url, caller)}"
        )


async def _find_cluster_with_backups(archive: Archive) -> int | None:
    for cluster in await archive.list_cluster_ids():
        async for page in archive.list_object_pages(f"{cluster:016x}"):
            if any(is_in_timeline(info.name) for info in page):
                return cluster
    return None


def _describe_options(url: str, caller: Caller) -> str:
    if caller is Caller.JOIN:
        return (
            "To get their data, also pass that URL as restore_from (--restore-from). To start"
            " empty, pass another archive as backup_to (--backup-to)"
        )
    if caller is Caller.UP:
        restore = f"add {format_command('--restore-from', url)}"
    else:
        restore = f"run `{format_command('kvorumutl', 'restore', url)} --data-dir NEW_DIRECTORY`"
        restore = f"start its other members first or, if they are lost, {restore}"
    return f"To get its data, {restore}. To start empty, pass another archive as --backup-to"
