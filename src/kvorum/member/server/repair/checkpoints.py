"""Remembers what the state was after recent batches of entries, so that members can compare it.

This runs for every batch, and costs one CRC-32C for each record that was written.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from operator import itemgetter
from typing import Final, NamedTuple

from google_crc32c import value as crc32c

from kvorum.member.server.consensus.applied import Applied
from kvorum.member.server.consensus.raftnode import BATCH_ALIGNMENT, LogApplier
from kvorum.member.server.repair.table_digest import TableDigest

MAX_KEPT: Final = 256
"""How many recent checkpoints are kept, and how many aligned ones."""
MAX_SENT: Final = 6
"""How many of each are sent to another member."""
_record_of: Final = itemgetter(2)


class Checkpoint(NamedTuple):
    """The state after the entry with this ``applied`` index.

    ``tables`` and ``details`` come from the `TableDigest`. ``records`` is the sum of the checksums
    of all records that were written in the member's current epoch. Members have different epochs,
    so their sums differ, but always by the same amount.
    """

    applied: int
    revision: int
    tables: int
    details: int
    records: int


_Row = tuple[int, int, int, int, int]
"""A `Checkpoint` as a plain tuple, which is created ten times as fast."""


class Checkpoints:
    """A subscriber of applied batches. ``epoch`` is a number from ``new_epoch``, and changes
    whenever the state is loaded from a database. ``revision`` returns the revision of that state.

    Members apply different batches. But all of them end one at each multiple of `BATCH_ALIGNMENT`,
    and at the last entry when the cluster is idle.
    """

    def __init__(
        self,
        digest: TableDigest,
        applier: LogApplier,
        *,
        revision: Callable[[], int],
        new_epoch: Callable[[], int],
    ) -> None:
        self.epoch = 0
        self.on_checkpoint: Callable[[Checkpoint], None] | None = None
        """Called after each batch, if it is set."""
        self._digest = digest
        self._applier = applier
        self._revision = revision
        self._new_epoch = new_epoch
        self._records = 0
        self._recent: deque[_Row] = deque(maxlen=MAX_KEPT)
        self._aligned: deque[_Row] = deque(maxlen=MAX_KEPT)
        self._begin_epoch()

    def applied(self, batch: Applied) -> None:
        self._records += sum(map(crc32c, map(_record_of, batch.changes)))
        self._add(batch.index, batch.revision)

    def restore(self) -> None:
        self._digest.reload()
        self._begin_epoch()

    def _begin_epoch(self) -> None:
        self.epoch, self._records = self._new_epoch(), 0
        self._recent.clear()
        self._aligned.clear()
        self._add(self._applier.index, self._revision())

    def _add(self, index: int, revision: int) -> None:
        digest = self._digest
        row = (index, revision, digest.essential, digest.details, self._records)
        self._recent.append(row)
        if not index % BATCH_ALIGNMENT:
            self._aligned.append(row)
        if self.on_checkpoint is not None:
            self.on_checkpoint(Checkpoint._make(row))

    @property
    def latest(self) -> Checkpoint:
        return Checkpoint._make(self._recent[-1])

    def find(self, indexes: set[int]) -> list[Checkpoint]:
        """Return the checkpoints at these indexes, as far as they are known."""
        rows = [*self._aligned, *self._recent]
        return [Checkpoint._make(row) for row in rows if row[0] in indexes]

    def up_to(self, index: int) -> list[_Row]:
        """Return the newest checkpoints that a member which has applied ``index`` may also have."""
        aligned = [row for row in self._aligned if row[0] <= index]
        recent = [row for row in self._recent if row[0] <= index]
        return aligned[-MAX_SENT:] + recent[-MAX_SENT:]
