"""Helpers for commands that read a backup archive."""

from __future__ import annotations

import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.bolt.errors import BoltError
from kvorum.cli.framework.argparser import Invocation
from kvorum.cli.framework.errors import EXIT_BAD_ARGS, CommandError
from kvorum.cli.framework.progress_bar import erase_progress, show_progress
from kvorum.sidecar.backup.archive import Archive
from kvorum.sidecar.backup.download import BackupDownloader
from kvorum.sidecar.backup.errors import ArchiveAccessError, BackupError, NoMatchingBackupError
from kvorum.sidecar.backup.listing import BackupListing, list_backups
from kvorum.sidecar.backup.merged_view import MergedBackupView, ViewScope
from kvorum.sidecar.backup.object_names import BackupObject, format_time
from kvorum.sidecar.backup.restore_point import parse_revision_or_time, resolve_restore_point
from kvorum.sidecar.backup.signing import is_public_key
from kvorum.sidecar.backup.timelines import (
    RestoreChain,
    Timeline,
    detect_cluster_id_conflict,
    exclude_future_backups,
    find_restore_chain,
    group_into_timelines,
)

RevisionOrTime = int | datetime | None
_UNSIGNED_HINT: Final = (
    "There are unsigned backups, but anyone who can write to the archive can forge them. To use"
    " them anyway, add --unsigned"
)


class RestorePoint(NamedTuple):
    """A revision in an archive, and the files to load for it."""

    timeline: Timeline
    chain: RestoreChain
    revision: int

    @property
    def size(self) -> int:
        """The number of bytes to load."""
        return sum(backup.size for backup in (self.chain.full, *self.chain.changes))


class BackupArchiveReader:
    """An archive that a command reads. Its files are downloaded to ``directory``.

    Backups that are signed with a trusted key are preferred. Others are only used if there are no
    signed ones, or with ``--unsigned``.
    """

    def __init__(self, url: str, invocation: Invocation, directory: Path) -> None:
        keys = parse_public_keys(invocation["signed-by"])
        self.archive = Archive(url, identity=invocation["identity"], signed_by=keys)
        self._cluster, self._timeline = _parse_cluster_id(invocation["cluster-id"])
        self._accepts_unsigned = invocation["unsigned"]
        self.loader = BackupDownloader(self.archive, directory)

    def find_restore_point(self, text: str) -> RestorePoint:
        """Find the revision for a time or a revision that a user typed; the newest if the text is
        empty."""
        target = parse_revision_or_time(text, datetime.now(UTC)) if text else None
        return asyncio.run(self._find_restore_point(self._cluster, target))

    async def find_newest_timeline(self, cluster: int) -> Timeline:
        """Return the timeline of a cluster with the newest data. Raises NotCovered."""
        return (await self._find_restore_point(cluster, None)).timeline

    async def _find_restore_point(self, cluster: int, target: RevisionOrTime) -> RestorePoint:
        listing = await list_backups(self.archive, cluster, limit=0)
        # If no time is given, --unsigned means the newest of all backups.
        if listing.signed and (target or not self._accepts_unsigned):
            try:
                point = await self._choose_restore_point(listing.signed, target)
            except NoMatchingBackupError as error:
                if not listing.omitted_count:
                    raise
                if not self._accepts_unsigned:
                    raise NoMatchingBackupError(f"{error}. {_UNSIGNED_HINT}") from None
            else:
                self._print_signer(listing)
                return point
        elif self.archive.trusted_keys and not self._accepts_unsigned:
            raise NoMatchingBackupError(
                f"no backup in this archive is signed with the given key. {_UNSIGNED_HINT}"
            )
        listing = await list_backups(self.archive, cluster)
        if listing.omitted_count:
            raise BackupError(
                "there are too many unsigned backups in this archive to choose from: more than"
                f" {len(listing.unsigned)}"
            )
        point = await self._choose_restore_point(listing.signed + listing.unsigned, target)
        _print_warning(
            "these backups are not signed, so anyone who can write to the archive can forge them"
        )
        return point

    async def _choose_restore_point(
        self, backups: list[BackupObject], target: RevisionOrTime
    ) -> RestorePoint:
        """Find a time or a revision in these backups. Backups that are dated in the future are only
        used if no other backup has the given revision or timeline."""
        all_timelines = group_into_timelines(backups)
        if self._timeline:
            all_timelines = [
                candidate for candidate in all_timelines if candidate.name == self._timeline
            ]
        eligible = (
            all_timelines if self._timeline else exclude_future_backups(all_timelines, time.time())
        )
        if not self._timeline and (reason := detect_cluster_id_conflict(eligible)):
            name = f"{eligible[-1].cluster:x}/TIMELINE"
            raise BackupError(f"{reason}. Choose one, such as --cluster-id={name}")
        try:
            timeline, revision = await resolve_restore_point(
                eligible, target, self.loader.fetch_increment_metadata
            )
        except NoMatchingBackupError:
            if not isinstance(target, int):
                raise
            timeline, revision = await resolve_restore_point(
                all_timelines, target, self.loader.fetch_increment_metadata
            )
        # Changes from a time when a clock was ahead may be required to reach the revision.
        full_timeline = next(
            candidate for candidate in all_timelines if candidate.name == timeline.name
        )
        if target is None and full_timeline.last_revision > revision:
            _print_warning(
                f"ignoring backups up to revision {full_timeline.last_revision}, because they are"
                " dated in the future. If a clock was wrong, add --at"
                f" {full_timeline.last_revision}"
            )
        tested = max((test.last for test in full_timeline.tests), default=0)
        if target is None and tested > full_timeline.last_revision:
            _print_warning(
                f"backups are missing: the last test of this archive found revision {tested}"
            )
        return RestorePoint(full_timeline, find_restore_chain(full_timeline, revision), revision)

    def _print_signer(self, listing: BackupListing) -> None:
        """Print which key has signed the backups, and warn about newer ones that are ignored."""
        if not self.archive.trusted_keys:
            erase_progress()
            sys.stderr.write(
                f"The backups are signed with {listing.oldest_key}, the first key in this archive."
                " To accept only a key that you know, add --signed-by KEY\n"
            )
        newest = max(backup.time for backup in listing.signed)
        if listing.newest_unsigned_time > newest:
            _print_warning(
                f"ignoring newer backups, up to {format_time(listing.newest_unsigned_time)} UTC,"
                " because they are not signed with this key or a key that it vouches for"
            )

    @contextmanager
    def open_view(
        self, point: RestorePoint, prefix: bytes, *, keep_history: bool = False
    ) -> Iterator[MergedBackupView]:
        """Provide the keys with a prefix as of a revision, and show the download's progress."""
        scope = ViewScope(point.revision, 0 if keep_history else point.revision, prefix)
        with ExitStack() as stack:
            with show_progress("Downloading the backups"):
                view = stack.enter_context(self.loader.open_merged_view(point.timeline, scope))
            yield view


def parse_public_keys(text: str) -> list[str]:
    """Parse the value of ``--signed-by``."""
    keys = [key for key in text.replace(" ", "").split(",") if key]
    for key in keys:
        if not is_public_key(key):
            raise CommandError(
                f'"{key}" is not a valid public key: expected 64 hexadecimal digits', EXIT_BAD_ARGS
            )
    return keys


def _parse_cluster_id(text: str) -> tuple[int, str]:
    """Parse a cluster ID, which may be followed by a timeline."""
    id, _, timeline = text.partition("/")
    try:
        return int(id, 16) if id else 0, timeline
    except ValueError:
        raise CommandError(f'"{text}" is not a valid cluster ID', EXIT_BAD_ARGS) from None


def _print_warning(text: str) -> None:
    erase_progress()
    sys.stderr.write(f"Warning: {text}\n")


@contextmanager
def translate_backup_errors() -> Iterator[None]:
    """Turn errors about backups into a `CommandError`."""
    try:
        yield
    except (BackupError, BoltError) as error:
        raise CommandError(str(error)) from None


@contextmanager
def resumable_download_dir(directory: Path) -> Iterator[Path]:
    """Create a directory for downloaded files. It is deleted at the end, unless the connection to
    the archive fails or the command is interrupted: then the same command can continue. Errors
    about backups become a `CommandError`."""
    # Backups contain all keys and values, so other users of the machine must not read them.
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    keep_files = False
    with translate_backup_errors():
        try:
            yield directory
        except (ArchiveAccessError, KeyboardInterrupt):
            keep_files = any(directory.iterdir())
            if keep_files:
                sys.stderr.write(
                    "To continue, run the same command again. It reuses the files in"
                    f" {directory}.\n"
                )
            raise
        finally:
            if not keep_files:
                shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def open_archive(url: str, invocation: Invocation) -> Iterator[BackupArchiveReader]:
    """Open an archive, and delete all downloaded files at the end. Errors about backups become a
    `CommandError`."""
    name = f"{invocation.path[0].name}-"
    with translate_backup_errors(), tempfile.TemporaryDirectory(prefix=name) as directory:
        yield BackupArchiveReader(url, invocation, Path(directory))


@contextmanager
def open_archive_at_revision(
    url: str, invocation: Invocation, prefix: bytes
) -> Iterator[tuple[int, MergedBackupView]]:
    """Return the revision for ``--at``, and the keys with a prefix as of that revision."""
    with open_archive(url, invocation) as archive:
        point = archive.find_restore_point(invocation["at"])
        with archive.open_view(point, prefix) as view:
            yield point.revision, view


def is_archive_url(text: str) -> bool:
    """Whether a text is the URL of an archive, and not the path of a file."""
    return "://" in text
