"""Distinguishes the histories that a cluster has before and after a restore.

A restore with the usual flags keeps the IDs of the cluster and its members, and starts again at
term 1. Files from before it then have plausible indexes and terms, and Raft would even prefer them.
So each database records which history it belongs to:

- The *origin* is the checksum of the history's first request, which has a random ID. It is the same
  on all members. A starting member compares it with the others (`log_loss`), and members with
  different origins exchange no Raft messages (`peer.handshake`).
- The *first revision* is that of the backup, or 1 for a cluster that began empty. It identifies the
  history of a restored member that has no origin yet.
- The checksum of the last applied entry ties the database to its log.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from kvorum._common.types import Index
from kvorum._member.backend.bucket import HISTORY_ID_KEY, Bucket
from kvorum._member.peer.handshake import ClusterLineageID
from kvorum._member.raft.log import RaftLog
from kvorum._member.raft.types import NO_LIMIT, Entry
from kvorum._member.server.apply.meta_bucket import MetaBucketBackend
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.errors import LogDatabaseMismatchError

if TYPE_CHECKING:
    from kvorum._member.server.consensus.interfaces import LogApplier

UNKNOWN: Final = 0
"""The origin of a database that came from etcd after its first request."""
_PENDING_ORIGIN: Final = -1
"""The origin until the first request is applied."""
_ENTRY_END_BYTES: Final = 64
"""How much of each end of an entry is read. The ID of its request is at one of them."""
_UNRELATED_FILES_HINT: Final = (
    "one of them is from before a restore or a rollback. If you can, put the right file back"
)


class _ClusterLineageRow(NamedTuple):
    """The row stored in the database. ``applied_index`` is 0 if the entry's checksum is unknown."""

    origin: int = UNKNOWN
    applied_index: int = 0
    checksum: int = 0
    first_revision: int = UNKNOWN


def compute_entries_checksum(entries: Sequence[Entry]) -> int:
    """Return a checksum that distinguishes these entries from those of another history. It ignores
    term 1, whose entries each initial member encodes itself."""
    checksum = 0
    for entry in entries:
        if entry.term > 1:
            ends = entry.data[:_ENTRY_END_BYTES] + entry.data[-_ENTRY_END_BYTES:]
            checksum = crc32(b"%d %b" % (entry.term, ends), checksum)
    return checksum


def check_applied_entry_matches_log(backend: MetaBucketBackend, entry: Entry) -> None:
    """Raise LogDatabaseMismatchError if the database has applied another entry in place of this
    one."""
    if has_applied_different_entry(backend.get(Bucket.META, HISTORY_ID_KEY), entry):
        reason = f"entry {entry.index} of the log is not the one that the database has applied"
        raise LogDatabaseMismatchError(f"{reason}: {_UNRELATED_FILES_HINT}")


def has_applied_different_entry(stored: bytes | None, entry: Entry) -> bool:
    """Whether a database with this value of `HISTORY_ID_KEY` has applied another entry in place of
    this one."""
    row = _decode_history_row(stored)
    return row.applied_index == entry.index and row.checksum != compute_entries_checksum([entry])


def check_origin_matches_log(backend: MetaBucketBackend, committed: Iterable[Entry]) -> None:
    """Raise LogDatabaseMismatchError if the database's history did not begin with these entries."""
    origins = {_read_history_row(backend).origin, _compute_origin(committed)}
    if len(origins) > 1 and min(origins) > UNKNOWN:
        raise LogDatabaseMismatchError(
            f"the log and the database began with different requests: {_UNRELATED_FILES_HINT}"
        )


def _compute_origin(entries: Iterable[Entry]) -> int:
    requests = (entry for entry in entries if entry.term > 1 and entry.data)
    return next((1 + compute_entries_checksum([entry]) for entry in requests), _PENDING_ORIGIN)


def _read_history_row(backend: MetaBucketBackend) -> _ClusterLineageRow:
    return _decode_history_row(backend.get(Bucket.META, HISTORY_ID_KEY))


def _decode_history_row(stored: bytes | None) -> _ClusterLineageRow:
    return _ClusterLineageRow(*map(int, (stored or b"").split()))


class LineageTracker:
    """Subscribes to applied batches, and keeps a running member's history row up to date.
    ``get_revision`` returns the store's revision."""

    def __init__(
        self,
        log: RaftLog,
        applier: LogApplier,
        backend: MetaBucketBackend,
        get_revision: Callable[[], int],
    ) -> None:
        self._get_revision = get_revision
        self._log = log
        self._applier = applier
        self._backend = backend
        self.reload_state()

    def get_history_id(self) -> ClusterLineageID:
        """Return as much of the history ID as is known. A joining member may still get any
        history."""
        origin = max(self._origin, UNKNOWN)
        started_empty = self._log.first_index() == 1 and self._log.committed > 0
        is_known = origin or self._first_revision > 1 or started_empty
        return ClusterLineageID(origin, self._first_revision if is_known else UNKNOWN)

    def reload_state(self) -> None:
        self._index = index = self._applier.index
        # A restored database may still have the row of the former history.
        is_new = not index or self._log.term(index) == 1
        row = (
            _ClusterLineageRow(_PENDING_ORIGIN, first_revision=self._get_revision())
            if is_new
            else _read_history_row(self._backend)
        )
        self._origin, self._first_revision = row.origin, row.first_revision
        # A database that is behind its log needs its origin before the member takes part.
        self._find_origin(self._log.committed)

    def on_applied(self, batch: AppliedBatch) -> None:
        self._find_origin(batch.index)

    def _find_origin(self, committed: Index) -> None:
        if self._origin != _PENDING_ORIGIN or committed <= self._index:
            return
        first, self._index = Index(self._index + 1), committed
        if first < self._log.first_index():
            self._origin = UNKNOWN  # a snapshot is about to replace these entries
        else:
            self._origin = _compute_origin(self._log.slice(first, Index(committed + 1), NO_LIMIT))

    def save(self) -> None:
        """Add the row to the transaction that the backend is about to commit."""
        index, log, row = self._applier.index, self._log, _ClusterLineageRow(self._origin)
        if log.first_index() <= index <= log.last_index():
            row = _ClusterLineageRow(
                self._origin, index, compute_entries_checksum(log.slice(index, Index(index + 1), 0))
            )
        elif (stored := _read_history_row(self._backend)).applied_index == index:
            row = stored._replace(origin=self._origin)
        value = b"%d %d %d %d" % row._replace(first_revision=self._first_revision)
        if value != self._backend.get(Bucket.META, HISTORY_ID_KEY):
            self._backend.put(Bucket.META, HISTORY_ID_KEY, value)
