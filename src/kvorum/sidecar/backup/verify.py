"""Read a complete backup in a separate process, and compare it with the cluster.

Arguments: URL, trusted keys, cluster, timeline, revision, compacted revision, directory. Output:
the hash of all keys, or the names of the corrupt objects.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from functools import partial
from math import ceil
from pathlib import Path
from threading import Event
from typing import Final

from kvorum.bolt.errors import BoltError
from kvorum.common.log import get_logger
from kvorum.common.worker_processes import (
    NETWORK_STALL_TIMEOUT_SECONDS,
    WorkerStalledError,
    run_worker_process,
)
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.member.mvcc.offline_reader import hash_at_revision
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.download import BackupDownloader
from kvorum.sidecar.backup.errors import (
    ArchiveAccessError,
    BackupError,
    NoMatchingBackupError,
    VerificationError,
)
from kvorum.sidecar.backup.listing import list_backups
from kvorum.sidecar.backup.object_names import BackupObject, BackupObjectKind
from kvorum.sidecar.backup.timelines import Timeline, find_restore_chain, group_into_timelines

NICENESS: Final = 15
"""Lowest priority, because nothing waits for the result."""
EXIT_ARCHIVE_ERROR: Final = 3
"""The exit code if the archive has failed, rather than a backup."""
EXIT_CORRUPT: Final = 4
"""The exit code if objects are corrupt."""

lg = get_logger()


async def verify_in_subprocess(
    archive: Archive, timeline: Timeline, expected: KeyValueHash, directory: Path
) -> None:
    """Read everything that is needed for a revision. Raises BackupError if it cannot be read, or
    differs from the cluster's data."""
    # A thread would compete with the member's event loop for the interpreter.
    stopped = Event()
    location = (archive.url, ",".join(archive.trusted_keys), f"{timeline.cluster:x}", timeline.name)
    task = asyncio.create_task(
        asyncio.to_thread(
            partial(
                run_worker_process,
                __name__,
                *location,
                str(expected.rev),
                str(expected.compact_rev),
                str(directory),
                should_stop=stopped.is_set,
                stall_timeout=NETWORK_STALL_TIMEOUT_SECONDS,
            )
        )
    )
    try:
        result = await asyncio.shield(task)
    except WorkerStalledError as error:
        raise ArchiveAccessError(str(error)) from None
    finally:
        # If this was cancelled, the process is still running and writing to the directory.
        stopped.set()
        await asyncio.wait([task])
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
    if result.code == EXIT_CORRUPT:
        names = set(result.output.decode().split())
        raise VerificationError(
            result.reason, [backup for backup in timeline.data_backups if backup.name in names]
        )
    if result.code:
        error_type = ArchiveAccessError if result.code == EXIT_ARCHIVE_ERROR else BackupError
        raise error_type(result.reason)
    check_hash_matches_cluster(int(result.output), timeline, expected)


def check_hash_matches_cluster(actual: int, timeline: Timeline, expected: KeyValueHash) -> None:
    """Raises VerificationError if the hash of a backup differs from the cluster's. Any object could
    be the cause, so this blames the full backup, which the others depend on."""
    if actual != expected.hash:
        raise VerificationError(
            f"the backup differs from the cluster at revision {expected.rev}: its hash is"
            f" {actual}, not {expected.hash}",
            [find_restore_chain(timeline, expected.rev).full],
        )


async def download_and_hash(
    downloader: BackupDownloader, timeline: Timeline, revision: int, compact_rev: int
) -> int:
    """Download everything up to a revision, and return its hash. Raises BackupError, which is
    VerificationError if an object is corrupt, even if an older backup can replace it."""
    try:
        chain = await downloader.download_for_revision(timeline, revision)
    except NoMatchingBackupError as error:
        raise VerificationError(str(error), downloader.corrupt) from None
    if downloader.corrupt:
        names = ", ".join(backup.display_name for backup in downloader.corrupt)
        raise VerificationError(f"damaged or missing: {names}", downloader.corrupt)
    try:
        with downloader.open_merged_view(chain, revision) as view:
            return hash_at_revision(view, revision, compact_rev).hash
    except BoltError as error:
        raise VerificationError(str(error), [chain.full]) from None


async def write_corruption_markers(
    archive: Archive, timeline: Timeline, failure: VerificationError
) -> None:
    """Record in the archive which objects have failed a test, so that no listing offers them. If
    the archive refuses, only log that: the corruption is the more important error."""
    already_marked = timeline.corrupt_backups
    try:
        for backup in failure.backups:
            if backup not in already_marked:
                kind = BackupObjectKind.CORRUPTION_MARKER
                marker = BackupObject(
                    backup.cluster,
                    backup.timeline,
                    kind,
                    backup.last,
                    backup.time,
                    revision_crc=backup.crc,
                )
                await archive.write_json_marker(marker, {"size": backup.size})
    except ArchiveAccessError as error:
        lg.warn("cannot record that a backup is damaged", error=str(error))


async def write_verification_marker(
    archive: Archive, timeline: Timeline, expected: KeyValueHash, started_at: float
) -> None:
    """Record in the archive that everything up to a revision was read back."""
    kind, last = BackupObjectKind.TEST, int(expected.rev)
    marker = BackupObject(timeline.cluster, timeline.name, kind, last, ceil(started_at))
    await archive.write_json_marker(
        marker, {"hash": expected.hash, "compacted": expected.compact_rev}
    )


async def main(url: str, keys: str, cluster: str, *args: str) -> int:
    os.nice(NICENESS)
    timeline_name, directory = args[0], Path(args[3])
    revision, compact_rev = int(args[1]), int(args[2])
    await asyncio.to_thread(directory.mkdir, mode=0o700, exist_ok=True)
    try:
        archive = Archive(url, signed_by=keys.split(","))
        all_timelines = group_into_timelines(
            (await list_backups(archive, int(cluster, 16), limit=0)).signed
        )
        [timeline] = [timeline for timeline in all_timelines if timeline.name == timeline_name]
        downloader = BackupDownloader(archive, directory, keep_free_space=True)
        sys.stdout.write(str(await download_and_hash(downloader, timeline, revision, compact_rev)))
    except VerificationError as error:
        sys.stderr.write(str(error))
        sys.stdout.write("\n".join(backup.name for backup in error.backups))
        return EXIT_CORRUPT
    except BackupError as error:
        sys.stderr.write(str(error))
        return EXIT_ARCHIVE_ERROR if isinstance(error, ArchiveAccessError) else 1
    return 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main(*sys.argv[1:])))
