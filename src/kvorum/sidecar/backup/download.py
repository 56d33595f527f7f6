"""Download the objects that are needed for a revision, and open them as one database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Final

from kvorum.bolt.reader import BoltFile
from kvorum.common.log import get_logger
from kvorum.member.snap.bolt_backend_reader import BoltView
from kvorum.pb import backuppb as pb
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.compression_encryption import (
    check_free_space,
    create_private_file,
    iter_decompressed_chunks,
)
from kvorum.sidecar.backup.errors import CorruptBackupError, NoMatchingBackupError
from kvorum.sidecar.backup.increment_codec import IncrementalBackupReader
from kvorum.sidecar.backup.merged_view import MergedBackupView
from kvorum.sidecar.backup.object_names import BackupObject, BackupObjectKind
from kvorum.sidecar.backup.timelines import RestoreChain, Timeline, find_restore_chain

MAX_CONCURRENT_DOWNLOADS: Final = 16
"""Number of parallel downloads. Most objects are small, so latency dominates."""
_PARTIAL_SUFFIX: Final = ".part"
_NO_LOCK: Final = nullcontext()

lg = get_logger()


class BackupDownloader:
    """Downloads backups to ``directory``, except those that are already there.

    ``on_downloaded`` is called with the size of each object that has arrived. With
    ``keep_free_space``, some disk space is left free for a member that uses the same disk.
    """

    def __init__(
        self,
        archive: Archive,
        directory: Path,
        *,
        on_downloaded: Callable[[int], object] = lambda _: None,
        keep_free_space: bool = False,
    ) -> None:
        self._archive = archive
        self._directory = directory
        self._on_downloaded = on_downloaded
        self._keep_free_space = keep_free_space
        self.corrupt: list[BackupObject] = []
        """Objects that were missing or did not match their names."""

    def local_path(self, backup: BackupObject) -> Path:
        """Return the path of a downloaded backup: changes are stored as they are, a full backup as
        a database."""
        return self._directory / backup.name.rpartition("/")[2]

    async def fetch_increment_metadata(self, backup: BackupObject) -> pb.Increment:
        """Download one object with changes, and return everything except the records. Raises
        BackupError."""
        await self._download_and_verify(backup)
        return await asyncio.to_thread(
            IncrementalBackupReader(self.local_path(backup), backup).read_metadata
        )

    async def download_for_revision(self, timeline: Timeline, revision: int) -> RestoreChain:
        """Download everything that is needed for a revision. If an object is corrupt, use an older
        full backup and the changes after it, if possible.

        Raises BackupError if that is not possible, or if the archive does not respond.
        """
        corrupt = self.corrupt
        while True:
            try:
                chain = find_restore_chain(timeline, revision)
            except NoMatchingBackupError as error:
                if corrupt:
                    suffix = f" and {len(corrupt) - 1} more" if len(corrupt) > 1 else ""
                    names = f"{corrupt[0].display_name}{suffix}"
                    reason = error if timeline.fulls else "no full backup is intact"
                    raise NoMatchingBackupError(f"{reason}. Damaged or missing: {names}") from None
                raise
            failed = await self._download_chain(chain)
            if not failed:
                return chain
            corrupt += failed
            timeline = timeline.exclude_backups(failed)

    async def _download_chain(self, chain: RestoreChain) -> list[BackupObject]:
        """Download the objects, and return the corrupt ones."""
        semaphore, lock = asyncio.Semaphore(MAX_CONCURRENT_DOWNLOADS), asyncio.Lock()

        async def download(backup: BackupObject) -> None:
            async with semaphore:
                await self._download_and_verify(backup, lock)

        backups = (chain.full, *chain.changes)
        # Every download runs to completion, even if others fail. This way, all corrupt objects are
        # found at once, and nothing writes to the directory afterwards.
        results = await asyncio.gather(*map(download, backups), return_exceptions=True)
        corrupt = []
        for result in results:
            if isinstance(result, CorruptBackupError):
                lg.warn("a backup is damaged, trying others", error=str(result))
                corrupt.append(result.backup)
            elif result is not None:
                raise result
        return corrupt

    async def _download_and_verify(
        self, backup: BackupObject, lock: AbstractAsyncContextManager[None] = _NO_LOCK
    ) -> None:
        """Download and verify an object. It is decompressed while holding ``lock``, so that memory
        use does not depend on the number of parallel downloads."""
        path = self.local_path(backup)
        if path.exists():
            return
        partial_path = path.with_name(path.name + _PARTIAL_SUFFIX)
        await self._archive.download(backup, partial_path)
        verify = (
            self._decompress_in_place
            if backup.kind is BackupObjectKind.FULL
            else _verify_increment_file
        )
        async with lock:
            await asyncio.to_thread(verify, partial_path, backup)
        # A file gets its final name only after it was verified, so an interrupted restore can
        # continue with the files that it has.
        partial_path.replace(path)
        self._on_downloaded(backup.size)

    def _decompress_in_place(self, path: Path, backup: BackupObject) -> None:
        """Replace a compressed file with its content."""
        decompressed = path.with_name(f"{path.name}.db")
        try:
            with create_private_file(decompressed) as file:
                for chunk in iter_decompressed_chunks(path):
                    if self._keep_free_space:
                        check_free_space(file)
                    file.write(chunk)
        except ValueError as error:
            raise CorruptBackupError(backup, str(error)) from None
        decompressed.replace(path)

    @contextmanager
    def open_merged_view(
        self, chain: RestoreChain, revision: int, prefix: bytes = b""
    ) -> Iterator[MergedBackupView]:
        """Open the downloaded backups as one database. Raises BoltError."""
        changes = [
            IncrementalBackupReader(self.local_path(backup), backup) for backup in chain.changes
        ]
        with BoltFile(self.local_path(chain.full)) as file:
            full = BoltView(file)
            yield MergedBackupView(full, chain.full.last, changes, revision=revision, prefix=prefix)


def _verify_increment_file(path: Path, backup: BackupObject) -> None:
    """Raises CorruptBackupError if the content of a file does not match its name."""
    IncrementalBackupReader(path, backup).read_metadata()
