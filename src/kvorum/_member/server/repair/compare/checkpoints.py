"""Keeps checksums of the state after recent batches of entries, so that members can compare them.

This runs for every batch, and costs one CRC-32C for each record that was written.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from operator import itemgetter
from typing import TYPE_CHECKING, Final, NamedTuple

from google_crc32c import value as crc32c

from kvorum._member.backend.bucket import RECORD_CHECKSUM_KEY, Bucket
from kvorum._member.server.apply.meta_bucket import MetaBucketBackend
from kvorum._member.server.consensus.applied_feed import AppliedBatch
from kvorum._member.server.consensus.apply_driver import BATCH_ALIGNMENT
from kvorum._member.server.repair.compare.digest import TableDigest

if TYPE_CHECKING:
    from kvorum._member.server.consensus.interfaces import LogApplier

MAX_RETAINED_CHECKPOINTS: Final = 256
"""How many recent checkpoints are kept, and how many aligned ones."""
MAX_SENT_CHECKPOINTS: Final = 6
"""How many of each are sent to another member."""
_get_record: Final = itemgetter(2)


class ChecksumCheckpoint(NamedTuple):
    """Checksums of the state after the entry at ``applied_index``.

    ``tables_digest`` and ``details_digest`` come from the `TableDigest`.
    ``records_checksum`` is the sum of the checksums of all records that were ever written after the
    revision `CheckpointTracker.base`.
    """

    applied_index: int
    revision: int
    tables_digest: int
    details_digest: int
    records_checksum: int


_CheckpointTuple = tuple[int, int, int, int, int]
"""A `ChecksumCheckpoint` as a plain tuple, which is created ten times as fast."""


class CheckpointTracker:
    """Records a checkpoint after each applied batch. ``epoch`` is a number from ``new_epoch``, and
    changes whenever the state is loaded from a database. ``get_revision`` returns the revision of
    that state.

    The sum of the record checksums is stored in the database, so that a comparison also covers the
    entries that a member applies right after startup. ``base`` is the revision at which the sum
    began, which is 1 unless the data came from etcd or from a backup. The checksums of members with
    different bases differ, but always by the same amount.

    Batch boundaries differ between members, but every member ends a batch at each multiple of
    `BATCH_ALIGNMENT`, and at the last entry when the cluster is idle.
    """

    def __init__(
        self,
        digest: TableDigest,
        applier: LogApplier,
        backend: MetaBucketBackend,
        *,
        get_revision: Callable[[], int],
        new_epoch: Callable[[], int],
    ) -> None:
        self.epoch = self.base = 0
        self._digest = digest
        self._applier = applier
        self._backend = backend
        self._get_revision = get_revision
        self._new_epoch = new_epoch
        self._records_checksum = 0
        self._recent: deque[_CheckpointTuple] = deque(maxlen=MAX_RETAINED_CHECKPOINTS)
        self._aligned: deque[_CheckpointTuple] = deque(maxlen=MAX_RETAINED_CHECKPOINTS)
        self._load_checksum()

    def on_applied(self, batch: AppliedBatch) -> None:
        self._records_checksum += sum(map(crc32c, map(_get_record, batch.changes)))
        for bulk in batch.bulk_deletes:
            self._records_checksum += bulk.checksum
        self._add_checkpoint(batch.index, batch.revision)

    def reload_state(self) -> None:
        self._digest.reload()
        self._load_checksum()

    def _load_checksum(self) -> None:
        row = self._backend.get(Bucket.META, RECORD_CHECKSUM_KEY) or b"0 0 0"
        revision, base, records_checksum = map(int, row.split())
        # A tool may have added records without updating the sum.
        if revision == self._get_revision():
            self._begin_epoch(base, records_checksum)
        else:
            self._begin_epoch(self._get_revision(), 0)

    def save_checksum(self) -> None:
        """Add the sum to the transaction that the backend is about to commit."""
        row = b"%d %d %d" % (self.latest.revision, self.base, self._records_checksum)
        if row != self._backend.get(Bucket.META, RECORD_CHECKSUM_KEY):
            self._backend.put(Bucket.META, RECORD_CHECKSUM_KEY, row)

    def rebase(self, base: int, offset: int) -> None:
        """Adopt the base of a member with the same data, whose sum is higher by ``offset``."""
        self._begin_epoch(base, self._records_checksum + offset)

    def _begin_epoch(self, base: int, records_checksum: int) -> None:
        self.epoch, self.base, self._records_checksum = self._new_epoch(), base, records_checksum
        self._recent.clear()
        self._aligned.clear()
        self._add_checkpoint(self._applier.index, self._get_revision())

    def _add_checkpoint(self, index: int, revision: int) -> None:
        digest = self._digest
        row = (index, revision, digest.essential, digest.details, self._records_checksum)
        self._recent.append(row)
        if not index % BATCH_ALIGNMENT:
            self._aligned.append(row)

    @property
    def latest(self) -> ChecksumCheckpoint:
        return ChecksumCheckpoint._make(self._recent[-1])

    def find_by_indexes(self, indexes: set[int]) -> list[ChecksumCheckpoint]:
        """Return the checkpoints at these indexes, skipping any that are not retained."""
        rows = [*self._aligned, *self._recent]
        return [ChecksumCheckpoint._make(row) for row in rows if row[0] in indexes]

    def get_newest_up_to(self, index: int) -> list[_CheckpointTuple]:
        """Return the newest checkpoints that a member which has applied ``index`` may also have."""
        aligned = [row for row in self._aligned if row[0] <= index]
        recent = [row for row in self._recent if row[0] <= index]
        return aligned[-MAX_SENT_CHECKPOINTS:] + recent[-MAX_SENT_CHECKPOINTS:]
