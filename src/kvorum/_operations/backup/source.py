"""What the scheduler needs from the cluster that it backs up."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import NamedTuple, Protocol

from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._operations.backup.increment_codec import ChangeBatch
from kvorum._operations.backup.lineage import is_bumped
from kvorum._operations.backup.timelines import Timeline


class HistoryGapError(Exception):
    """Raised when changes are no longer available, or when the archive and the cluster have
    different histories."""


class DivergedError(HistoryGapError):
    """Raised when a timeline certainly has a write that the cluster lacks."""


class LastArchivedRevision(NamedTuple):
    """The last revision of the changes in an archive, with its checksum. That is None if the
    history is already known to be the same."""

    revision: int
    revision_crc: int | None = None


def find_replaced_by_snapshot(timelines: list[Timeline], revision: int) -> set[str]:
    """Return all timelines if a cluster at this revision has left them by ``--bump-revision``. That
    would otherwise look like a gap, although the snapshot may lack their last writes."""
    latest = max(timelines, key=lambda one: (one.last_sequence, one.end_time), default=None)
    if latest is None or not is_bumped(revision, latest.last_revision):
        return set()
    return {one.name for one in timelines if is_bumped(revision, one.last_revision)}


class BackupSource(Protocol):
    """Access to the cluster, as a member or through a client. All methods raise BackupError if the
    cluster does not respond."""

    flush_needed: asyncio.Event
    """Set when so many changes are pending that they should be taken soon."""

    @property
    def cluster(self) -> int: ...

    async def start_collecting(self, end: LastArchivedRevision | None) -> None:
        """Start collecting changes after the end of a timeline, or from now on if ``end`` is None.
        Raises HistoryGapError."""

    async def find_diverged(self, timelines: list[Timeline]) -> set[str]:
        """Return the names of the timelines that have writes which the cluster lacks."""

    async def take_changes(self) -> ChangeBatch:
        """Return the changes since the last call. After `HistoryGapError`, `start_collecting` must
        be called again."""

    def stop_collecting(self) -> None:
        """Stop collecting changes until the next `start_collecting`."""

    async def save_full_backup(self, target: Path) -> int:
        """Write a compressed full backup. Return a revision up to which it is complete."""

    async def fetch_revision(self) -> int:
        """Return the cluster's newest revision."""

    async def fetch_majority_hash(self, revision: int) -> KeyValueHash:
        """Return the hash that most members have at a revision, or with 0, at the newest one."""
