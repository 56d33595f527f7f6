"""An archive in a folder, and what it has of any moment."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from itertools import chain
from pathlib import Path

from kvorum.member.backend import Bucket
from kvorum.member.mvcc.at_rest import last_revision, live
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.listing import look
from kvorum.sidecar.backup.loading import BackupLoader
from kvorum.sidecar.backup.moment import find, read_moment
from kvorum.sidecar.backup.names import Backup, BackupKind
from kvorum.sidecar.backup.timelines import timelines
from tests.integration.sidecar.backup.histories import History


class Kept:
    """An archive in a folder, or at a URL."""

    def __init__(self, folder: Path, url: str = "", **settings: str) -> None:
        self.folder = folder / "archive"
        self.work = folder / "work"
        self.work.mkdir(exist_ok=True)
        self.archive = Archive(url or f"file://{self.folder}", make=True, **settings)

    def save(self, history: History, fulls: tuple[int, ...] = (5, 30), step: int = 7) -> None:
        asyncio.run(history.save(self.archive, self.work, fulls, step))

    def objects(self, kind: BackupKind) -> list[Path]:
        """In the order of revisions."""
        return sorted(self.folder.glob(f"*/*/{kind.value}/*"))

    async def listed(self, cluster: int = 0) -> list[Backup]:
        """What a restore would choose from."""
        listing = await look(self.archive, cluster)
        return listing.signed or listing.unsigned

    async def found(
        self, at: str = "", prefix: bytes = b""
    ) -> tuple[int, dict[bytes, bytes], list[bytes], list[bytes]]:
        """Revision, records, leases and roles at a moment."""
        loader = BackupLoader(self.archive, self.work)
        moment = read_moment(at, datetime(2100, 1, 1, tzinfo=UTC)) if at else None
        found = timelines(await self.listed())
        timeline, revision = await find(found, moment, loader.changes)
        loaded = await loader.load(timeline, revision)
        with loader.opened(loaded, revision, prefix) as view:
            leases = [key for key, _ in chain.from_iterable(view.chunks(Bucket.LEASE, 9))]
            assert last_revision(view) <= revision
            roles = [key for key, _ in chain.from_iterable(view.chunks(Bucket.AUTH_ROLES, 9))]
            return revision, live(view), leases, roles

    def state(self, at: object = "", prefix: bytes = b"") -> tuple[int, dict[bytes, bytes]]:
        """Revision and keys at a moment."""
        return asyncio.run(self.found(str(at), prefix))[:2]

    def leases(self, at: object) -> list[bytes]:
        return asyncio.run(self.found(str(at), b""))[2]
