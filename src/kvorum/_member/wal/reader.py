"""Reads a log: the entries after a snapshot, and the records of snapshots."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path
from typing import Final, NamedTuple

from kvorum._member.raft import codec
from kvorum._member.raft.types import Entry, HardState
from kvorum._member.wal import segment_names
from kvorum._member.wal.decoder import (
    Decoder,
    ReadableSegment,
    RecordBoundary,
    open_segment_for_reading,
)
from kvorum._member.wal.errors import (
    CorruptLogError,
    EntryGapError,
    MetadataConflictError,
    SnapshotMismatchError,
    SnapshotNotFoundError,
    UnexpectedEOFError,
)
from kvorum._member.wal.record import RecordType
from kvorum._member.wal.seek import find_replay_start
from kvorum._member.wal.snapshot_record import SnapshotRecord

INITIAL_SNAPSHOT: Final = SnapshotRecord()
"""The first record of every log, which represents the empty snapshot before entry 1."""


class ReadResult(NamedTuple):
    """The log after a snapshot.

    ``entries`` start right after the snapshot's index and have no gaps. Entries above
    ``hard_state.commit`` may still be replaced, and must not be applied yet.

    When a leader sends a snapshot, it replaces the member's entries, but these remain in the log.
    If nothing was logged after that snapshot, the entries above its index are returned here,
    although they are no longer valid: their terms are lower than the snapshot's. The caller must
    drop them.
    """

    metadata: bytes
    hard_state: HardState
    entries: list[Entry]


class ReadResultBuilder:
    """Builds the `ReadResult` for the log after the snapshot ``start``, record by record."""

    def __init__(self, sources: list[ReadableSegment], start: SnapshotRecord) -> None:
        self.decoder = Decoder(sources)
        self._hard_state = b""  # still encoded, because only the last one matters
        self.last_index = 0
        """The value of `Encoder.last_index` when the last record was written."""
        self._start_snapshot = start
        self._metadata: bytes | None = None
        self._entries: list[Entry] = []
        """The entries so far, without gaps.

        The entry at position i has index ``start.index + 1 + i``.
        """
        self._start_seen = False

    def collect(self) -> None:
        """Read all records.

        Raises the decoder's errors, and `CorruptLogError`, `EntryGapError`, `MetadataConflictError`
        or `SnapshotMismatchError` if the records are inconsistent.
        """
        # Look up the method only once, because this loop may read a million entries at startup.
        add_entry = self._add_entry
        entry_type = int(RecordType.ENTRY)
        for kind, data in self.decoder:
            try:
                if kind == entry_type:
                    add_entry(codec.decode_entry(data))
                else:
                    self._add_non_entry_record(kind, data)
            except ValueError as error:
                raise self._make_decode_error(kind, error) from error

    def build_result(self) -> ReadResult:
        """Return the result. Raises `CorruptLogError` if there was no metadata, and
        `SnapshotNotFoundError` if there was no record of ``start``."""
        start = self._start_snapshot
        if self._metadata is None:
            raise self._make_corruption_error("the log has no metadata record")
        # Without this record, the log may not belong to the snapshot.
        if not self._start_seen:
            reason = (
                f"the log has no record of the snapshot at term {start.term}, index {start.index}"
            )
            raise SnapshotNotFoundError(self.decoder.path.parent, reason)
        entries = self._entries
        if entries:
            first, last = entries[0].index, entries[-1].index
            assert first == start.index + 1, (first, start.index)
            assert last == start.index + len(entries), (last, start.index, len(entries))
        try:
            state = codec.decode_hard_state(self._hard_state)
        except ValueError as error:
            raise self._make_decode_error(RecordType.STATE, error) from error
        return ReadResult(self._metadata, state, entries)

    def _add_entry(self, entry: Entry) -> None:
        """Add an entry.

        It replaces an earlier entry with the same index, and all entries after that. This happens
        when a new leader has replaced entries (Raft paper, section 5.3). As term/index::

            1/1 1/2 1/3, then 2/2  ->  1/1 2/2
        """
        entries = self._entries
        position = entry.index - self._start_snapshot.index - 1
        if position == len(entries):
            entries.append(entry)
        elif position > len(entries):
            previous_index = self._start_snapshot.index + len(entries)
            reason = f"entry {entry.index} (term {entry.term}) follows entry {previous_index}"
            raise EntryGapError(self.decoder.path, reason, offset=self.decoder.offset)
        else:
            # Entries up to the snapshot are not needed, but they can replace later ones.
            del entries[max(position, 0) :]
            if position >= 0:
                entries.append(entry)
        self.last_index = entry.index

    def _add_non_entry_record(self, kind: int, data: bytes) -> None:
        """Process a record that is not an entry."""
        if kind == RecordType.STATE:
            self._hard_state = data
        elif kind == RecordType.SNAPSHOT:
            self._add_snapshot(SnapshotRecord.decode(data))
        elif kind == RecordType.METADATA:
            self._add_metadata(data)
        else:
            raise self._make_corruption_error(f"a record has the unknown type {kind}")

    def _add_snapshot(self, snapshot: SnapshotRecord) -> None:
        """Process the record of a snapshot, and check whether it is the requested one."""
        start = self._start_snapshot
        # A snapshot from a leader may be ahead of every entry in the log.
        self.last_index = max(self.last_index, snapshot.index)
        if snapshot.index != start.index:
            return
        if snapshot.term != start.term:
            reason = (
                f"the snapshot at index {start.index} has term {snapshot.term}, not {start.term}"
            )
            raise SnapshotMismatchError(self.decoder.path, reason, offset=self.decoder.offset)
        self._start_seen = True

    def _add_metadata(self, data: bytes) -> None:
        """Process the metadata, which is repeated in every segment."""
        if self._metadata not in (None, data):
            reason = "the metadata differs from that of the previous segment"
            raise MetadataConflictError(self.decoder.path, reason, offset=self.decoder.offset)
        if self._metadata is None:
            self._skip_entries_before_snapshot()
        self._metadata = data

    def _skip_entries_before_snapshot(self) -> None:
        """Skip most of the entries that the snapshot includes."""
        decoder = self.decoder
        current = RecordBoundary(decoder.offset, decoder.crc)
        target = find_replay_start(decoder.source, self._start_snapshot.index)
        decoder.seek(max(current, target or current))

    def _make_decode_error(self, kind: int, error: ValueError) -> CorruptLogError:
        return self._make_corruption_error(f"cannot decode a record of type {int(kind)}: {error}")

    def _make_corruption_error(self, reason: str) -> CorruptLogError:
        """Return the error for an invalid record, with its position in the log."""
        return CorruptLogError(self.decoder.path, reason, offset=self.decoder.offset)


def read_log(directory: Path, snapshot: SnapshotRecord = INITIAL_SNAPSHOT) -> ReadResult:
    """Read the log after ``snapshot`` without locking or changing anything. For command-line tools.

    A torn record ends the log. Raises `WALError`, like `WAL.open` and `WAL.read_all`.
    """
    selected = segment_names.select_segments_after(directory, snapshot.index)
    with ExitStack() as stack:
        collector = ReadResultBuilder(_open_segments(directory, selected, stack), snapshot)
        try:
            collector.collect()
        except UnexpectedEOFError as error:
            if error.path.name != str(selected[-1]):
                raise  # an interrupted write can only corrupt the end of the log
        return collector.build_result()


def find_latest_snapshot(directory: Path) -> SnapshotRecord:
    """Return the newest recorded snapshot up to the log's commit index, or `INITIAL_SNAPSHOT` if
    there is none.

    As in etcd, snapshots above the commit index are ignored, because the log does not confirm that
    the entries they replace are committed. Raises `WALError` or OSError.

    Segments are read from the newest back to the one that contains the snapshot. Older ones are not
    needed at startup, so corruption in them does not matter.
    """
    commit: int | None = None
    segments = segment_names.list_segments(directory)
    for name in reversed(segments):
        with ExitStack() as stack:
            sources = _open_segments(directory, [name], stack)
            snapshots, segment_commit = _scan_snapshots_and_commit(
                sources, allow_torn_tail=name == segments[-1]
            )
        # Newer segments come first, so the first commit index found is the last one in the log.
        commit = segment_commit if commit is None else commit
        if commit is not None:
            for snapshot in reversed(snapshots):
                if snapshot.index <= commit:
                    return snapshot
    return INITIAL_SNAPSHOT


def _scan_snapshots_and_commit(
    sources: list[ReadableSegment], *, allow_torn_tail: bool
) -> tuple[list[SnapshotRecord], int | None]:
    """Return the snapshot records in ``sources``, in the order of the log, and the last commit
    index.

    The commit index is None if there is no hard state.
    """
    snapshots: list[SnapshotRecord] = []
    commit: int | None = None
    decoder = Decoder(sources)
    try:
        for kind, data in decoder:
            if kind == RecordType.SNAPSHOT:
                snapshots.append(SnapshotRecord.decode(data))
            elif kind == RecordType.STATE:
                commit = codec.decode_hard_state(data).commit
    except UnexpectedEOFError:
        if not allow_torn_tail:  # an interrupted write can only corrupt the end of the log
            raise
    except ValueError as error:
        raise CorruptLogError(decoder.path, str(error), offset=decoder.offset) from error
    return snapshots, commit


def _open_segments(
    directory: Path, selected: list[segment_names.SegmentName], stack: ExitStack
) -> list[ReadableSegment]:
    """Open segments for reading without locking them. ``stack`` closes them."""
    sources = [open_segment_for_reading(directory / str(name)) for name in selected]
    for source in sources:
        stack.enter_context(source.file)
    return sources
