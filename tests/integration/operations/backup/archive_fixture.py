"""A backup archive for tests, with helpers for restoring the data as of any point in time."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from itertools import chain
from pathlib import Path

from kvorum._member.backend import Bucket
from kvorum._member.mvcc.offline_reader import read_last_revision, read_live_records
from kvorum._operations.backup.advice import Caller
from kvorum._operations.backup.archive import Archive
from kvorum._operations.backup.catalog import make_choice, read_catalog, store_choice, store_lineage
from kvorum._operations.backup.lineage import Divergence, Lineage
from kvorum._operations.backup.listing import BackupListing, list_backups
from kvorum._operations.backup.object_names import BackupObject, BackupObjectKind
from kvorum._operations.backup.recorder import LineageRecorder
from kvorum._operations.backup.restore_point import RestoreRequest, find_restore_point
from kvorum._operations.backup.restore_time import parse_revision_or_time
from kvorum._operations.backup.signing import ANY_KEY, NO_KEY, SigningKey
from tests.integration.operations.backup.synthetic_history import SyntheticHistory


def generate_key() -> SigningKey:
    return SigningKey.from_secret(secrets.token_hex(16))


def publish_key(archive: Archive, cluster: int) -> None:
    asyncio.run(LineageRecorder(archive, cluster).store())


def store_divergences(archive: Archive, cluster: int, timeline: str, *others: str) -> None:
    lineage = Lineage(divergences=tuple(Divergence(timeline, other) for other in others))
    asyncio.run(store_lineage(archive, cluster, lineage, archive.signer))


def choose(
    archives: Sequence[Archive], cluster: int, timeline: str = "", revision: int = 0
) -> None:
    """Choose a line of history with the key of the last archive."""
    catalog = asyncio.run(read_catalog(archives, {archives[-1].key}))
    choice = make_choice(catalog, cluster, timeline, revision)
    asyncio.run(store_choice(archives[-1], cluster, choice, [archives[-1].signer]))


class ArchiveFixture:
    """An archive in a local directory or at a URL."""

    def __init__(
        self, directory: Path, url: str = "", recipient: str = "", identity: str = ""
    ) -> None:
        self.directory = directory / "archive"
        self.work_dir = directory / "work"
        self.work_dir.mkdir(exist_ok=True)
        self.archive = Archive(url or f"file://{self.directory}", create=True, identity=identity)
        if recipient:
            upload = partial(self.archive.upload_and_verify, recipient=recipient)
            self.archive.upload_and_verify = upload

    def save_history(
        self, history: SyntheticHistory, full_revisions: tuple[int, ...] = (5, 30), step: int = 7
    ) -> None:
        asyncio.run(history.save_backups(self.archive, self.work_dir, full_revisions, step))

    def list_files(self, kind: BackupObjectKind) -> list[Path]:
        """Return the backup files of the given kind, sorted by revision."""
        return sorted(self.directory.glob(f"*/*/{kind.value}/*"))

    async def list_cluster(self, cluster: int = 0) -> BackupListing:
        """List the only cluster, or this one, and trust all objects."""
        cluster = cluster or max(await self.archive.list_cluster_ids(), default=0)
        return await list_backups(self.archive, cluster, {NO_KEY, ANY_KEY})

    async def list_backups(self, cluster: int = 0) -> list[BackupObject]:
        return (await self.list_cluster(cluster)).trusted

    async def restore(
        self, at: str = "", prefix: bytes = b""
    ) -> tuple[int, dict[bytes, bytes], list[bytes], list[bytes]]:
        """Restore the state as of `at`, which is a revision or a time. Return (revision, records,
        leases, roles)."""
        target = parse_revision_or_time(at, datetime(2100, 1, 1, tzinfo=UTC)) if at else None
        request = RestoreRequest(Caller.TOOL, at=target)
        point = await find_restore_point([self.archive], request, self.work_dir)
        revision = point.revision

        def read() -> tuple[int, dict[bytes, bytes], list[bytes], list[bytes]]:
            with point.open_view(prefix) as (view, _):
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
