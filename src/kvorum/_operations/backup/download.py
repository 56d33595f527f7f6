"""Download the objects that are needed for a revision, and open them as one database."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from kvorum._common.fsync import durable_rename
from kvorum._common.log import get_logger
from kvorum._common.progress import measure_file, report_phase
from kvorum._member.backend.tracked_view import TrackedView
from kvorum._member.snap.bolt_backend_reader import BoltView
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.compressed_bolt import CompressedBoltFile, convert_to_blocks
from kvorum._operations.backup.disk_space import check_free_space
from kvorum._operations.backup.errors import CorruptBackupError
from kvorum._operations.backup.increment_codec import IncrementalBackupReader
from kvorum._operations.backup.live_index import LiveKeyIndex
from kvorum._operations.backup.merged_view import MergedBackupView, ViewScope
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind
from kvorum._operations.backup.timelines import RestoreChain, Timeline, find_restore_chain
from kvorum._wire.pb import backuppb as pb

MAX_CONCURRENT_DOWNLOADS: Final = 16
"""Number of parallel downloads. Most objects are small, so latency dominates."""
BATCH_BYTES: Final = 16 << 20
"""Disk space for the changes that are downloaded together, unless a single object is larger."""
_FILE_OVERHEAD_BYTES: Final = 4096
_PARTIAL_SUFFIX: Final = ".part"
_INDEX_FILE: Final = "index"
_DOWNLOAD_PATTERN: Final = "[0-9]" * 20 + "-*"
"""The names of objects start with a revision."""

lg = get_logger()


class BackupDownloader:
    """Downloads backups to ``directory``, except those that are already there. It keeps one full
    backup and one batch of changes at a time.

    With ``keep_free_space``, some disk space is left free for a member that uses the same disk.
    """

    def __init__(self, archive: Archive, directory: Path, *, keep_free_space: bool = False) -> None:
        self._archive = archive
        self._directory = directory
        self._keep_free_space = keep_free_space
        self.corrupt: list[BackupObject] = []
        """Objects that were missing or did not match their names."""

    def local_path(self, backup: BackupObject) -> Path:
        """Return the path of a downloaded backup: changes are stored as they are, a full backup as
        a `CompressedBoltFile`."""
        # With the signature, there would be no room for the suffixes of temporary files.
        path = self._directory / backup.display_name.rpartition("/")[2]
        return path.with_suffix(".blk") if backup.kind is BackupObjectKind.FULL else path

    async def fetch_increment_metadata(self, backup: BackupObject) -> pb.Increment:
        """Download one object with changes, and return everything except the records. Raises
        BackupError."""
        await self._download_and_verify(backup)
        return await asyncio.to_thread(
            IncrementalBackupReader(self.local_path(backup), backup).read_metadata
        )

    async def fetch_revision_checksums(self, backup: BackupObject) -> dict[int, int]:
        """Download one object with changes, and return a checksum of each of its revisions. Raises
        BackupError."""
        await self._download_and_verify(backup)
        reader = IncrementalBackupReader(self.local_path(backup), backup)
        try:
            return await asyncio.to_thread(reader.compute_checksums)
        finally:
            reader.path.unlink()

    @contextmanager
    def open_merged_view(
        self, timeline: Timeline, scope: ViewScope, *, is_newest: bool = False
    ) -> Iterator[MergedBackupView]:
        """Open the backups as one database. If an object is corrupt, use an older full backup and
        the changes after it, if possible. With ``is_newest``, the view must have everything up to
        the end of the timeline. This blocks, and must not be called in an event loop.

        Raises BoltError, and BackupError if no intact backups have the revision, or if the archive
        does not respond. Reading the view can raise them, too.
        """
        while True:
            chain = find_restore_chain(
                timeline.with_damaged(self.corrupt), None if is_newest else scope.revision
            )
            with ExitStack() as stack:
                try:
                    view = self._open_chain(chain, scope, stack)
                except CorruptBackupError as error:
                    self._record_corruption(error)
                    continue
                yield view
                return

    def _record_corruption(self, error: CorruptBackupError) -> None:
        if error.backup not in self.corrupt:
            lg.warn("a backup is damaged, trying others", error=str(error))
            self.corrupt.append(error.backup)

    def _open_chain(
        self, chain: RestoreChain, scope: ViewScope, stack: ExitStack
    ) -> MergedBackupView:
        def fetch(changes: Sequence[BackupObject]) -> Iterator[IncrementalBackupReader]:
            done, total = 0, sum(backup.size for backup in changes)
            if total:
                report_phase("Reading the changes since the full backup", lambda: done / total)
            for batch in _split_into_batches(changes):
                self._replace_downloads([chain.full, *batch])
                for backup in batch:
                    yield IncrementalBackupReader(self.local_path(backup), backup)
                    done += backup.size

        self._replace_downloads([chain.full])
        file = stack.enter_context(CompressedBoltFile(self.local_path(chain.full)))
        index = LiveKeyIndex(self._directory / _INDEX_FILE, self._check_space)
        stack.callback(index.close)
        base = TrackedView(BoltView(file), file.db_size, in_bytes=True)
        return MergedBackupView(base, chain, scope, fetch=fetch, index=index)

    def _replace_downloads(self, backups: Sequence[BackupObject]) -> None:
        """Download these objects, and delete the earlier downloads."""
        paths = {self.local_path(backup): backup for backup in backups}
        present = set(self._directory.glob(_DOWNLOAD_PATTERN))
        for path in present - paths.keys():
            path.unlink()
        missing = [backup for path, backup in paths.items() if path not in present]
        self._check_space(sum(backup.size for backup in missing), 0)
        errors = list(filter(None, asyncio.run(self._download_all(missing))))
        for error in errors:
            if not isinstance(error, CorruptBackupError):
                raise error
            self._record_corruption(error)
        if errors:
            raise errors[0]

    async def _download_all(self, backups: Sequence[BackupObject]) -> list[BaseException | None]:
        semaphore = asyncio.Semaphore(MAX_CONCURRENT_DOWNLOADS)

        async def download(backup: BackupObject) -> None:
            async with semaphore:
                await self._download_and_verify(backup)

        # Every download runs to completion, even if others fail. This way, their corrupt objects
        # are found at once, and nothing writes to the directory afterwards.
        return await asyncio.gather(*map(download, backups), return_exceptions=True)

    async def _download_and_verify(self, backup: BackupObject) -> None:
        path = self.local_path(backup)
        partial_path = path.with_name(path.name + _PARTIAL_SUFFIX)
        is_full = backup.kind is BackupObjectKind.FULL
        if is_full:
            report_phase(
                "Downloading the full backup", lambda: measure_file(partial_path, backup.size)
            )
        await self._archive.download(backup, partial_path)
        if is_full:
            report_phase("Unpacking the full backup")
            await asyncio.to_thread(self._convert_full_backup, partial_path, backup)
        else:
            partial_path.replace(path)

    def _convert_full_backup(self, download: Path, backup: BackupObject) -> None:
        converted = download.with_suffix(".new")
        try:
            convert_to_blocks(download, converted, self._check_space)
        except ValueError as error:
            raise CorruptBackupError(backup, str(error)) from None
        download.unlink()
        # An interrupted restore continues with this file.
        durable_rename(converted, self.local_path(backup))

    def _check_space(self, size: int, written: int) -> None:
        if self._keep_free_space:
            check_free_space(self._directory, size, written)


def _split_into_batches(changes: Sequence[BackupObject]) -> Iterator[list[BackupObject]]:
    batch, size = list[BackupObject](), 0
    for backup in changes:
        if batch and size + backup.size > BATCH_BYTES:
            yield batch
            batch, size = [], 0
        batch.append(backup)
        size += backup.size + _FILE_OVERHEAD_BYTES
    yield batch
