"""Read a complete backup in a separate process, and compare it with the cluster."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Sequence
from math import ceil
from pathlib import Path
from typing import Final

from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.worker_processes import Worker, WorkerError, WorkerStalledError
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.offline_reader import hash_at_revision, read_compact_revision
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.download import BackupDownloader
from kvorum._operations.backup.errors import (
    ArchiveAccessError,
    BackupError,
    CorruptBackupError,
    InconclusiveTestError,
    NoMatchingBackupError,
    VerificationError,
)
from kvorum._operations.backup.listing import list_backups
from kvorum._operations.backup.merged_view import ViewScope
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind
from kvorum._operations.backup.source import BackupSource
from kvorum._operations.backup.timelines import Timeline, find_restore_chain
from kvorum._wire.bolt.errors import BoltError

NICENESS: Final = 15
"""Lowest priority, because nothing waits for the result."""
STALL_TIMEOUT_SECONDS: Final = 3600.0
"""Requests have their own timeouts, and a slow download takes minutes to show as CPU time."""

lg = get_logger()


async def fetch_expected_hash(source: BackupSource, revision: int) -> KeyValueHash:
    """Return the hash with which to compare a backup of this revision.

    If an idle cluster has compacted at that very revision, members return the hash that they saved
    before, of history that a later full backup lacks. The hash of "now" is always computed again.
    """
    if await source.fetch_revision() == revision:
        current = await source.fetch_majority_hash(0)
        if current.rev == revision:
            return current
    return await source.fetch_majority_hash(revision)


async def verify_in_subprocess(
    archive: Archive, timeline: Timeline, expected: KeyValueHash, directory: Path
) -> None:
    """Read everything that is needed for a revision. Raises BackupError if it cannot be read, or
    differs from the cluster's data."""
    # A thread would compete with the member's event loop for the interpreter.
    worker = Worker(raises=(BackupError,), niceness=NICENESS, stall_timeout=STALL_TIMEOUT_SECONDS)
    try:
        actual = await worker.call_and_close(
            _hash_backup,
            archive.url,
            archive.key,
            archive.private_keys,
            timeline,
            expected,
            directory,
        )
    except WorkerStalledError as error:
        raise ArchiveAccessError(str(error)) from None
    except WorkerError as error:
        raise BackupError(str(error)) from None
    finally:
        await run_in_thread_to_completion(shutil.rmtree, directory, ignore_errors=True)
    check_hash_matches_cluster(actual, timeline, expected)


def _hash_backup(
    url: str,
    key: str,
    private_keys: Sequence[str],
    timeline: Timeline,
    expected: KeyValueHash,
    directory: Path,
) -> int:
    """Return the hash of a backup at the revision of ``expected``. Raises BackupError."""
    archive = Archive(url, private_keys=private_keys)
    # The caller's list could be out of date, and backups must be found as a restore finds them.
    listing = asyncio.run(list_backups(archive, timeline.cluster, {key}))
    [listed] = [t for t in listing.timelines if t.name == timeline.name]
    directory.mkdir(mode=0o700, exist_ok=True)
    downloader = BackupDownloader(archive, directory, keep_free_space=True)
    return download_and_hash(downloader, listed, expected.rev, expected.compact_rev)


def check_hash_matches_cluster(actual: int, timeline: Timeline, expected: KeyValueHash) -> None:
    """Raises VerificationError if the hash of a backup differs from the cluster's. Any object could
    be the cause, so this blames the full backup, which the others depend on."""
    if actual != expected.hash:
        raise VerificationError(
            f"the backup differs from the cluster at revision {expected.rev}: its hash is"
            f" {actual}, not {expected.hash}",
            [find_restore_chain(timeline, expected.rev).full],
        )


def download_and_hash(
    downloader: BackupDownloader, timeline: Timeline, revision: int, compact_rev: int
) -> int:
    """Download everything up to a revision, and return its hash. Raises BackupError, which is
    VerificationError if an object is corrupt, even if an older backup can replace it."""
    try:
        with downloader.open_merged_view(timeline, ViewScope(revision, compact_rev)) as view:
            if read_compact_revision(view) > compact_rev:
                raise InconclusiveTestError(
                    "the cluster was compacted, so it cannot be compared with the backup until its"
                    " latest writes have been backed up"
                )
            if not downloader.corrupt:
                return hash_at_revision(view, revision, compact_rev).hash
    except (NoMatchingBackupError, CorruptBackupError) as error:
        raise VerificationError(str(error), downloader.corrupt) from None
    except BoltError as error:
        chain = find_restore_chain(timeline.with_damaged(downloader.corrupt), revision)
        raise VerificationError(str(error), [*downloader.corrupt, chain.full]) from None
    names = ", ".join(backup.display_name for backup in downloader.corrupt)
    raise VerificationError(f"damaged or missing: {names}", downloader.corrupt)


async def write_corruption_markers(
    archive: Archive, timeline: Timeline, failure: VerificationError
) -> None:
    """Record in the archive which objects have failed a test, so that no listing offers them. If
    the archive refuses, only log that: the corruption is the more important error."""
    try:
        for backup in set(failure.backups) - timeline.corrupt_backups:
            marker = backup._replace(kind=BackupObjectKind.CORRUPTION_MARKER)
            await archive.write_json_marker(marker, {"size": backup.size})
    except ArchiveAccessError as error:
        lg.warn("cannot record that a backup is damaged", error=str(error))


async def write_verification_marker(
    archive: Archive, timeline: Timeline, expected: KeyValueHash, started_at: float
) -> None:
    """Record in the archive that everything up to a revision was read back."""
    kind, last = BackupObjectKind.TEST, int(expected.rev)
    marker = BackupObject(
        timeline.cluster, timeline.fulls[0].timeline, kind, last, ceil(started_at)
    )
    await archive.write_json_marker(
        marker, {"hash": expected.hash, "compacted": expected.compact_rev}
    )
