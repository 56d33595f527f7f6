"""A backup archive for tests, with helpers for restoring the data as of any point in time."""

from __future__ import annotations

import asyncio
from contextlib import redirect_stderr
from datetime import UTC, datetime
from io import StringIO
from itertools import chain
from pathlib import Path
from typing import Any

from kvorum.backup.archive import Archive
from kvorum.backup.listing import list_backups
from kvorum.backup.object_names import BackupObject, BackupObjectKind
from kvorum.backup.restore_point import parse_revision_or_time
from kvorum.cli.framework.backup_archives import BackupArchiveReader
from kvorum.member.backend import Bucket
from kvorum.member.mvcc.offline_reader import read_last_revision, read_live_records
from tests.integration.backup.synthetic_history import SyntheticHistory


def open_reader(
    archive: Archive, directory: Path, *, unsigned: bool = False, timeline: str = ""
) -> BackupArchiveReader:
    """Open an archive as kvorumutl does."""
    flags: Any = {
        "signed-by": ",".join(archive.trusted_keys),
        "identity": archive._identity,
        "cluster-id": f"/{timeline}",
        "unsigned": unsigned,
    }
    return BackupArchiveReader(archive.url, flags, directory)


class ArchiveFixture:
    """An archive in a local directory or at a URL."""

    def __init__(self, directory: Path, url: str = "", **settings: str) -> None:
        self.directory = directory / "archive"
        self.work_dir = directory / "work"
        self.work_dir.mkdir(exist_ok=True)
        self.archive = Archive(url or f"file://{self.directory}", create=True, **settings)

    def save_history(
        self, history: SyntheticHistory, full_revisions: tuple[int, ...] = (5, 30), step: int = 7
    ) -> None:
        asyncio.run(history.save_backups(self.archive, self.work_dir, full_revisions, step))

    def list_files(self, kind: BackupObjectKind) -> list[Path]:
        """Return the backup files of the given kind, sorted by revision."""
        return sorted(self.directory.glob(f"*/*/{kind.value}/*"))

    async def list_backups(self, cluster: int = 0) -> list[BackupObject]:
        """Return the backups that a restore would choose from."""
        listing = await list_backups(self.archive, cluster)
        return listing.signed or listing.unsigned

    async def restore(
        self, at: str = "", prefix: bytes = b""
    ) -> tuple[int, dict[bytes, bytes], list[bytes], list[bytes]]:
        """Restore the state as of `at`, which is a revision or a time. Return (revision, records,
        leases, roles)."""
        is_signed = (await list_backups(self.archive)).signed
        reader = open_reader(self.archive, self.work_dir, unsigned=not is_signed)
        target = parse_revision_or_time(at, datetime(2100, 1, 1, tzinfo=UTC)) if at else None
        with redirect_stderr(StringIO()):
            point = await reader.find(0, target)
        revision = point.revision

        def read() -> tuple[int, dict[bytes, bytes], list[bytes], list[bytes]]:
            with reader.open_view(point, prefix) as view:
                leases = [key for key, _ in chain.from_iterable(view.chunks(Bucket.LEASE, 9))]
                assert read_last_revision(view) <= revision
                roles = [key for key, _ in chain.from_iterable(view.chunks(Bucket.AUTH_ROLES, 9))]
                return revision, read_live_records(view), leases, roles

        return await asyncio.to_thread(read)

    def restore_keys(self, at: object = "", prefix: bytes = b"") -> tuple[int, dict[bytes, bytes]]:
        """Restore the state as of `at`, which is a revision or a time. Return (revision, live
        records)."""
        return asyncio.run(self.restore(str(at), prefix))[:2]

    def restore_leases(self, at: object) -> list[bytes]:
        return asyncio.run(self.restore(str(at), b""))[2]
