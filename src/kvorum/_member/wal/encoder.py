"""Encodes entries, hard states and snapshot records for the log, without any I/O.

The encoder keeps track of the offset of the next byte, and of the checksum chain. Several batches
can therefore be encoded before the first one is written, but they must be written in the same
order. The encoder also decides when a segment is full. The batch that fills a segment contains the
cut to the next one.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from google_crc32c import extend

from kvorum._member.raft import codec
from kvorum._member.raft.types import EMPTY_HARD_STATE, Entry, HardState
from kvorum._member.wal.record import RecordType, encode_frame
from kvorum._member.wal.segment_names import SegmentName
from kvorum._member.wal.snapshot_record import SnapshotRecord

SEGMENT_SIZE: Final = 64_000_000
"""The size in bytes at which a segment is full.

The segment ends after the batch that reaches this size. This is also etcd's value. Each segment is
preallocated at this size, so it occupies the disk space from the start.
"""


class SegmentCut:
    """The end of a segment: the name of the next segment, and the bytes at its start.

    ``size`` is the size of the segment that ends.
    """

    def __init__(self, name: SegmentName, header: bytes, size: int) -> None:
        self.name = name
        self.header = header
        self.size = size


class WriteBatch:
    """The result of one call to `Encoder.encode`, to be added to the log.

    ``chunks``, with a total of ``size`` bytes, belong at ``offset`` in segment ``sequence``. If
    there is a ``cut``, the next segment starts after them. If ``sync`` is set, the member must not
    acknowledge the content before it is synced. ``last_index`` is the value of `Encoder.last_index`
    after this batch.
    """

    def __init__(self, sequence: int, offset: int) -> None:
        self.sequence = sequence
        self.offset = offset
        self.chunks: list[bytes] = []
        self.size = 0
        self.sync = False
        self.last_index = 0
        self.cut: SegmentCut | None = None


class Encoder:
    """Encodes everything that is appended to the log.

    The next byte belongs at ``offset`` in segment ``sequence``, where the value of the checksum
    chain is ``crc``. ``state`` is the last hard state in the log, whose term never decreases.
    ``last_index`` is the index of the last entry, or of the last snapshot if that is higher.
    """

    def __init__(
        self,
        metadata: bytes,
        *,
        sequence: int = 0,
        offset: int = 0,
        crc: int = 0,
        last_index: int = 0,
        state: HardState = EMPTY_HARD_STATE,
        segment_size: int = SEGMENT_SIZE,
    ) -> None:
        self._metadata = metadata
        self.sequence = sequence
        self.offset = offset
        self.crc = crc
        self.last_index = last_index
        self.state = state
        self.segment_size = segment_size

    def encode(self, state: HardState | None, entries: Sequence[Entry]) -> WriteBatch:
        """Encode entries, followed by the hard state unless it is empty or None.

        If this fills the segment, the batch ends with a cut. The batch must be synced if it
        contains entries, or if the vote or term has changed, because a member must not forget these
        (Raft paper, figure 2). If it loses a commit index, it receives it again from the leader.
        """
        batch = WriteBatch(self.sequence, self.offset)
        # The entries must come before the state, so that a torn write cannot leave a commit index
        # without its entries.
        if entries:
            batch.sync = True
            for entry in entries:
                self._add_record(RecordType.ENTRY, codec.encode_entry(entry), batch.chunks)
            self.last_index = entries[-1].index
        if state is not None and state != EMPTY_HARD_STATE:
            previous = self.state
            # If a member returned to an earlier term, it could vote twice in that term.
            assert state.term >= previous.term, (state.term, previous.term)
            if state.vote != previous.vote or state.term != previous.term:
                batch.sync = True
            self.state = state
            self._add_record(RecordType.STATE, codec.encode_hard_state(state), batch.chunks)
        batch.size = self.offset - batch.offset
        batch.last_index = self.last_index
        # As in etcd, segments end only between batches, so they may exceed this size.
        if self.offset >= self.segment_size:
            # The old segment must be complete on disk before a new one exists.
            batch.cut = self._cut_segment()
            batch.sync = True
        return batch

    def encode_snapshot(self, snapshot: SnapshotRecord) -> WriteBatch:
        """Encode the record that marks a snapshot as saved.

        The batch must be synced. As in etcd, it never contains a cut. Raises ValueError if the
        snapshot has no conf state.
        """
        batch = WriteBatch(self.sequence, self.offset)
        self._add_record(RecordType.SNAPSHOT, snapshot.encode(), batch.chunks)
        # A snapshot from the leader may be ahead of all entries. The next entry follows the
        # snapshot.
        self.last_index = max(self.last_index, snapshot.index)
        batch.size = self.offset - batch.offset
        batch.last_index = self.last_index
        batch.sync = True
        return batch

    def encode_segment_header(self) -> bytes:
        """Return the first bytes of a segment: the chain's value, the metadata, and the last hard
        state.

        Every segment starts with them, because a log must remain readable after older segments are
        purged.
        """
        assert self.offset == 0, self.offset
        header = encode_frame(RecordType.CRC, self.crc, None)
        self.offset = len(header)
        chunks = [header]
        # The metadata is the same in every segment. etcd also refuses logs in which it differs.
        self._add_record(RecordType.METADATA, self._metadata, chunks)
        if self.state != EMPTY_HARD_STATE:
            self._add_record(RecordType.STATE, codec.encode_hard_state(self.state), chunks)
        return b"".join(chunks)

    def _cut_segment(self) -> SegmentCut:
        """Continue at the start of the next segment, which is named after the index of the next
        entry."""
        size = self.offset
        self.sequence += 1
        # The checksum chain continues: the next segment starts with the last value of this one.
        self.offset = 0
        name = SegmentName(self.sequence, self.last_index + 1)
        return SegmentCut(name, self.encode_segment_header(), size)

    def _add_record(self, kind: RecordType, data: bytes, chunks: list[bytes]) -> None:
        # The checksum in a record also covers the record's own data.
        self.crc = extend(self.crc, data)
        frame = encode_frame(kind, self.crc, data)
        self.offset += len(frame)
        chunks.append(frame)
