"""Tests for appending to the on-disk WAL, starting new segments, reading the log, and handling
errors."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.polling import HANG_SECONDS
from harness.wal_frames import read_wal_snapshot_records
from kvorum._common import failpoint
from kvorum._member.raft.types import ConfState, Entry, EntryType, HardState
from kvorum._member.wal import log as log_module
from kvorum._member.wal.encoder import Encoder
from kvorum._member.wal.errors import (
    CorruptLogError,
    EntryGapError,
    MissingSegmentError,
    SegmentLockedError,
    SnapshotNotFoundError,
    UnexpectedEOFError,
    WALError,
    WALWriteError,
)
from kvorum._member.wal.log import MAX_BUFFERED_BYTES, WAL, open_log
from kvorum._member.wal.reader import INITIAL_SNAPSHOT, ReadResult, find_latest_snapshot, read_log
from kvorum._member.wal.record import RecordType, encode_frame
from kvorum._member.wal.repair import repair_torn_tail
from kvorum._member.wal.snapshot_record import SnapshotRecord
from tests.unit.member.wal import reference_wal_parser

SMALL_SEGMENT_BYTES = 4096


def make_entry(index: int, term: int = 1, data: bytes = b"data") -> Entry:
    return Entry(term, index, EntryType.NORMAL, data)


def save_entries(log: WAL, *entries: Entry, state: HardState | None = None) -> None:
    log.write(log.encode(state, list(entries)))


def list_segment_names(directory: Path) -> list[str]:
    return sorted(path.name for path in directory.iterdir() if path.suffix == ".wal")


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    return tmp_path / "wal"


@pytest.fixture
def log(directory: Path) -> Iterator[WAL]:
    log = WAL.create(directory, b"meta", segment_size=SMALL_SEGMENT_BYTES)
    yield log
    log.close()


def reopen_and_read(log: WAL, snapshot: SnapshotRecord = INITIAL_SNAPSHOT) -> ReadResult:
    log.close()
    reopened, result = open_log(log.directory, snapshot, segment_size=SMALL_SEGMENT_BYTES)
    reopened.close()
    return result


def test_new_leader_overwrites_uncommitted_entries(log: WAL) -> None:
    save_entries(log, *(make_entry(i) for i in range(1, 6)), state=HardState(1, 1, 2))
    save_entries(log, make_entry(3, 2), make_entry(4, 2))
    assert reopen_and_read(log).entries == [
        make_entry(1),
        make_entry(2),
        make_entry(3, 2),
        make_entry(4, 2),
    ]


def test_appends_continue_after_reopening(log: WAL) -> None:
    save_entries(log, make_entry(1), state=HardState(1, 1, 1))
    log.close()
    for index in range(2, 300):
        log, result = (
            open_log(log.directory, segment_size=SMALL_SEGMENT_BYTES)
            if index % 50 == 2
            else (log, None)
        )
        if result is not None:
            assert [e.index for e in result.entries] == list(range(1, index))
        save_entries(log, make_entry(index, data=b"x" * 40), state=HardState(1, 1, index))
        if index % 50 == 1:
            log.close()
    log.close()
    assert len(list_segment_names(log.directory)) > 3
    reference_wal_parser.parse_and_verify_wal(log.directory)
    assert len(read_log(log.directory).entries) == 299


def test_pre_encoded_batches_span_several_segments(log: WAL) -> None:
    batches = [
        log.encode(
            HardState(1, 1, i), [make_entry(10 * i + j, data=b"x" * 50) for j in range(1, 11)]
        )
        for i in range(40)
    ]
    assert sum(batch.cut is not None for batch in batches) >= 5
    for batch in batches[:20]:
        log.write(batch)
    log.write_all(batches[20:])
    log.close()
    reference_wal_parser.parse_and_verify_wal(log.directory)
    result = read_log(log.directory)
    assert [e.index for e in result.entries] == list(range(1, 401))
    assert result.hard_state == HardState(1, 1, 39)
    names = list_segment_names(log.directory)
    sizes = [(log.directory / name).stat().st_size for name in names[:-1]]
    assert all(SMALL_SEGMENT_BYTES <= size < 2 * SMALL_SEGMENT_BYTES for size in sizes)
    assert not list(log.directory.glob("*.tmp"))


def test_batches_must_be_written_in_order(log: WAL) -> None:
    first = log.encode(None, [make_entry(1)])
    second = log.encode(None, [make_entry(2)])
    with pytest.raises(WALError, match="out of order"):
        log.write(second)
    with pytest.raises(WALError, match="out of order"):
        log.write(first)


def test_commit_only_update_is_deferred_until_next_sync(log: WAL) -> None:
    path = log.directory / list_segment_names(log.directory)[0]
    save_entries(log, make_entry(1), state=HardState(1, 1, 0))
    before = path.read_bytes()
    save_entries(log, state=HardState(1, 1, 1))
    assert path.read_bytes() == before
    save_entries(log, make_entry(2))
    kinds = [record.kind for record in reference_wal_parser.parse_segment(path)]
    assert kinds[-3:] == [
        reference_wal_parser.STATE_TYPE,
        reference_wal_parser.STATE_TYPE,
        reference_wal_parser.ENTRY_TYPE,
    ]


def test_deferred_writes_are_bounded(directory: Path) -> None:
    log = WAL.create(directory, b"meta", segment_size=10 * MAX_BUFFERED_BYTES)
    path = directory / list_segment_names(directory)[0]
    save_entries(log, make_entry(1), state=HardState(1, 1, 0))
    used = reference_wal_parser.parse_segment(path)[-1].end
    commit = 0
    while reference_wal_parser.parse_segment(path)[-1].end == used:
        commit += 1000
        log.write_all([log.encode(HardState(1, 1, commit + i), []) for i in range(1000)])
    assert commit < MAX_BUFFERED_BYTES / 24 + 1000
    log.close()


def test_batches_written_together_share_sync(log: WAL) -> None:
    entry_batch = log.encode(HardState(1, 1, 0), [make_entry(1)])
    commit = log.encode(HardState(1, 1, 1), [])
    assert not commit.sync
    assert log.write_all([entry_batch, commit]).sync > 0
    path = log.directory / list_segment_names(log.directory)[0]
    kinds = [record.kind for record in reference_wal_parser.parse_segment(path)]
    assert kinds[-2:] == [reference_wal_parser.STATE_TYPE, reference_wal_parser.STATE_TYPE]


def test_unsafe_no_fsync_skips_syncs(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = WAL.create(directory, b"meta", segment_size=SMALL_SEGMENT_BYTES, unsafe_no_fsync=True)
    monkeypatch.setattr(os, "fdatasync", lambda fd: pytest.fail("unexpected sync"))
    save_entries(log, *(make_entry(i, data=b"x" * 100) for i in range(1, 100)))
    assert log.write(log.encode(None, [make_entry(100)])).sync == 0.0
    log.close()
    assert len(read_log(directory).entries) == 100


def test_failpoints_fire_before_and_after_sync(log: WAL) -> None:
    failpoint.enable("walBeforeSync", "return")
    failpoint.enable("walAfterSync", "return")
    try:
        save_entries(log, make_entry(1), state=HardState(1, 1, 0))
        save_entries(log, state=HardState(1, 1, 1))
        counts = [
            failpoint.get_failpoint_status(name)[1] for name in ("walBeforeSync", "walAfterSync")
        ]
    finally:
        failpoint.disable_all()
    assert counts == [1, 1]


# Opening.


def save_snapshot_record(log: WAL, index: int, term: int = 1) -> SnapshotRecord:
    snapshot = SnapshotRecord(index, term, ConfState((1,)))
    log.write(log.encode_snapshot(snapshot))
    return snapshot


def fill_log(log: WAL, *, last: int = 200, snapshot_every: int = 50) -> None:
    for index in range(1, last + 1):
        save_entries(log, make_entry(index, data=b"x" * 60), state=HardState(1, 1, index))
        if index % snapshot_every == 0:
            save_snapshot_record(log, index)


def test_open_at_snapshot_returns_later_entries(log: WAL) -> None:
    fill_log(log)
    result = reopen_and_read(log, SnapshotRecord(150, 1))
    assert [e.index for e in result.entries] == list(range(151, 201))
    assert result.hard_state == HardState(1, 1, 200)


def test_latest_snapshot_ignores_uncommitted_snapshots(log: WAL) -> None:
    fill_log(log, last=100)
    save_snapshot_record(log, 500, 2)
    log.close()
    assert [record.index for record in read_wal_snapshot_records(log.directory)] == [
        0,
        50,
        100,
        500,
    ]
    assert find_latest_snapshot(log.directory) == SnapshotRecord(100, 1, ConfState((1,)))


def test_latest_snapshot_searches_backward_from_last_segment(log: WAL) -> None:
    assert find_latest_snapshot(log.directory) == INITIAL_SNAPSHOT
    save_entries(log, *(make_entry(i) for i in range(1, 5)))
    assert find_latest_snapshot(log.directory) == INITIAL_SNAPSHOT
    fill_log(log, last=100, snapshot_every=40)
    log.close()
    names = list_segment_names(log.directory)
    first_needed = max(name for name in names if int(name[17:33], 16) <= 80)
    for name in names:
        if name < first_needed:  # earlier segments are never read, so junk in them is harmless
            (log.directory / name).write_bytes(b"junk")
    assert find_latest_snapshot(log.directory) == SnapshotRecord(80, 1, ConfState((1,)))
    assert len(reopen_and_read(log, SnapshotRecord(80, 1)).entries) == 20


def test_latest_snapshot_tolerates_truncation_only_in_last_segment(log: WAL) -> None:
    fill_log(log, last=200, snapshot_every=40)
    log.close()
    names = list_segment_names(log.directory)
    last = log.directory / names[-1]
    os.truncate(last, reference_wal_parser.parse_segment(last)[-1].end - 1)
    assert find_latest_snapshot(log.directory).index in (160, 200)
    for name in names[1:]:
        os.truncate(log.directory / name, 100)
    with pytest.raises(UnexpectedEOFError, match=names[-2]):
        find_latest_snapshot(log.directory)


def test_snapshot_ahead_of_log_sets_next_segment_index(log: WAL) -> None:
    save_entries(log, make_entry(1), state=HardState(1, 1, 1))
    snapshot = save_snapshot_record(log, 1000, 3)
    save_entries(log, state=HardState(3, 1, 1000))
    log.close()
    reopened, result = open_log(log.directory, snapshot, segment_size=1)
    assert result.entries == []
    save_entries(reopened, state=HardState(3, 1, 1000))
    reopened.close()
    assert list_segment_names(log.directory)[-1] == f"{1:016x}-{1001:016x}.wal"


def test_open_fails_for_unrecorded_snapshot(log: WAL) -> None:
    fill_log(log, last=60)
    with pytest.raises(SnapshotNotFoundError, match="term 1, index 51"):
        reopen_and_read(log, SnapshotRecord(51, 1))
    with pytest.raises(SnapshotNotFoundError):
        read_log(log.directory, SnapshotRecord(51, 1))


def test_missing_segment_fails_open_only_if_needed(log: WAL) -> None:
    fill_log(log)
    log.close()
    names = list_segment_names(log.directory)
    (log.directory / names[2]).unlink()
    with pytest.raises(MissingSegmentError, match=f"missing between {names[1]} and {names[3]}"):
        WAL.open(log.directory)
    snapshot = SnapshotRecord(200, 1)
    # This succeeds, because only the segments after the gap are needed.
    reopened, _ = open_log(log.directory, snapshot)
    reopened.close()


def test_open_wal_is_locked(log: WAL) -> None:
    save_entries(log, make_entry(1))
    with pytest.raises(SegmentLockedError, match="locked by another process"):
        WAL.open(log.directory)
    with pytest.raises(SegmentLockedError):
        repair_torn_tail(log.directory)
    assert len(read_log(log.directory).entries) == 1
    result = reopen_and_read(log)
    assert len(result.entries) == 1


@pytest.mark.interpreted_only
def test_failed_open_releases_locks(log: WAL, monkeypatch: pytest.MonkeyPatch) -> None:
    for index in range(1, 300):
        save_entries(log, make_entry(index, data=b"x" * 50))
    log.close()
    original, last = log_module.open_locked, list_segment_names(log.directory)[-1]

    def deny_last_segment(path: Path, flags: int) -> int:
        if path.name == last:
            raise PermissionError(13, "Permission denied")
        return original(path, flags)

    with monkeypatch.context() as patch:
        patch.setattr(log_module, "open_locked", deny_last_segment)
        with pytest.raises(WALError, match="Permission denied"):
            WAL.open(log.directory)
    assert len(reopen_and_read(log).entries) == 299


def test_only_the_end_of_the_log_may_be_torn(log: WAL) -> None:
    for index in range(1, 300):
        save_entries(log, make_entry(index, data=b"x" * 50))
    log.close()
    middle = log.directory / list_segment_names(log.directory)[1]
    middle.write_bytes(middle.read_bytes()[:-20])
    with pytest.raises(UnexpectedEOFError):
        read_log(log.directory)


def test_create_overwrites_leftovers_of_interrupted_create(directory: Path) -> None:
    directory.mkdir()
    (directory / "0.tmp").write_bytes(b"half" * SMALL_SEGMENT_BYTES)
    WAL.create(directory, b"meta", segment_size=SMALL_SEGMENT_BYTES).close()
    assert read_log(directory).metadata == b"meta"
    assert [path.stat().st_size for path in directory.iterdir()] == [SMALL_SEGMENT_BYTES]


# Corruption that is not caused by a torn write.


def write_segment(directory: Path, content: bytes, sequence: int = 0, index: int = 0) -> None:
    directory.mkdir(exist_ok=True)
    (directory / f"{sequence:016x}-{index:016x}.wal").write_bytes(content)


def encode_segment_header(encoder: Encoder) -> bytes:
    return encoder.encode_segment_header() + b"".join(
        encoder.encode_snapshot(INITIAL_SNAPSHOT).chunks
    )


def test_gap_between_entries_is_rejected(directory: Path) -> None:
    encoder = Encoder(b"one")
    content = encode_segment_header(encoder)
    content += b"".join(encoder.encode(None, [make_entry(1), make_entry(2), make_entry(4)]).chunks)
    write_segment(directory, content)
    with pytest.raises(EntryGapError, match=r"entry 4 \(term 1\) follows entry 2"):
        open_log(directory)


@pytest.mark.parametrize(
    ("kind", "data", "message"),
    [
        (6, b"", "a record has the unknown type 6"),
        (RecordType.ENTRY, b"\x08", "cannot decode a record of type 2"),
        (RecordType.STATE, b"\x08", "cannot decode a record of type 3"),
        (RecordType.SNAPSHOT, b"\x08", "cannot decode a record of type 5"),
    ],
)
@pytest.mark.interpreted_only
def test_undecodable_record_is_rejected(
    directory: Path, kind: int, data: bytes, message: str
) -> None:
    encoder = Encoder(b"one")
    content = encode_segment_header(encoder)
    crc = reference_wal_parser.crc32c(encoder.crc, data)
    write_segment(directory, content + encode_frame(kind, crc, data))
    with pytest.raises(CorruptLogError, match=message):
        open_log(directory)
    assert not repair_torn_tail(directory)  # no record is torn, so there is nothing to repair


def test_header_of_empty_segment_is_rewritten(log: WAL) -> None:
    fill_log(log)
    log.close()
    last = log.directory / list_segment_names(log.directory)[-1]
    os.truncate(last, 0)
    reopened, before = open_log(log.directory, segment_size=SMALL_SEGMENT_BYTES)
    index = before.entries[-1].index + 1
    save_entries(reopened, make_entry(index))
    reopened.close()
    reference_wal_parser.parse_and_verify_wal(log.directory)
    assert read_log(log.directory).entries == [*before.entries, make_entry(index)]


# Locks and purging.


def test_release_keeps_segment_containing_index(log: WAL) -> None:
    fill_log(log)
    names = list_segment_names(log.directory)
    starts = [int(name[17:33], 16) for name in names]
    assert len(names) > 5
    assert log.purge(1) == []
    log.release_locks_to(starts[3])
    assert [path.name for path in log.purge(1)] == names[:2]
    log.release_locks_to(starts[3] + 1)
    assert [path.name for path in log.purge(1)] == names[2:3]
    log.release_locks_to(10_000)
    assert [path.name for path in log.purge(3)] == names[3:-3]
    assert [path.name for path in log.purge(1)] == names[-3:-1]
    assert log.purge(0) == []  # the active segment is never purged
    save_entries(log, make_entry(201))


def test_purge_stops_at_a_segment_in_use(log: WAL) -> None:
    fill_log(log)
    names = list_segment_names(log.directory)
    log.close()
    reopened = WAL.open(log.directory, SnapshotRecord(100, 1))
    assert {path.name for path in reopened.purge(0)} == {
        name for name in names if int(name[17:33], 16) <= 100
    } - {max(name for name in names if int(name[17:33], 16) <= 100)}
    reopened.close()


# Disk errors.


def test_failed_sync_makes_all_later_operations_fail(
    log: WAL, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_entries(log, make_entry(1))
    batches = [log.encode(None, [make_entry(2)]), log.encode(None, [make_entry(3)])]
    with monkeypatch.context() as patch:

        def raise_eio(fd: int) -> None:
            raise OSError(5, "Input/output error")

        patch.setattr(os, "fdatasync", raise_eio)
        with pytest.raises(WALWriteError, match=r"0000.wal at offset \d+: OSError: .Errno 5."):
            log.write(batches[0])
    for operation in (
        lambda: log.write(batches[1]),
        lambda: log.encode(None, [make_entry(4)]),
        lambda: log.encode_snapshot(SnapshotRecord(1, 1, ConfState((1,)))),
        lambda: log.sync(),
    ):
        with pytest.raises(WALWriteError, match="Errno 5"):
            operation()
    log.close()


def test_short_write_is_a_failure(log: WAL, monkeypatch: pytest.MonkeyPatch) -> None:
    original = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda fd, data, offset: original(fd, data[:-1], offset))
    batch = log.encode(None, [make_entry(1)])
    with pytest.raises(WALWriteError, match=f"only {batch.size - 1} of {batch.size} bytes"):
        log.write(batch)
    assert log.write_error is not None


class LimitedSpaceDisk:
    """A disk with room for only ``free_segments`` segments. Once that many have been allocated, the
    disk stays full until `add_space` is called."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *, free_segments: int) -> None:
        self._real_fallocate = os.posix_fallocate
        self._free_segments = free_segments
        self.allocation_failed = threading.Event()
        monkeypatch.setattr(os, "posix_fallocate", self)

    def __call__(self, fd: int, offset: int, size: int) -> None:
        if not self._free_segments:
            self.allocation_failed.set()
            raise OSError(28, "No space left on device")
        self._free_segments -= 1
        self._real_fallocate(fd, offset, size)

    def add_space(self) -> None:
        assert self.allocation_failed.wait(HANG_SECONDS)
        self._free_segments = 1000


def test_preallocation_failure_is_reported_at_segment_cut(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    LimitedSpaceDisk(monkeypatch, free_segments=2)
    log = WAL.create(directory, b"meta", segment_size=SMALL_SEGMENT_BYTES)
    with pytest.raises(WALWriteError, match="No space left on device"):
        fill_log(log)
    assert len(list_segment_names(directory)) == 2  # the second one was already preallocated
    log.close()
    reference_wal_parser.parse_and_verify_wal(directory)


def test_segment_cut_succeeds_after_space_is_freed(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = LimitedSpaceDisk(monkeypatch, free_segments=2)
    log = WAL.create(directory, b"meta", segment_size=SMALL_SEGMENT_BYTES)
    index = 0
    while len(list_segment_names(directory)) < 2:
        save_entries(log, make_entry(index := index + 1, data=b"x" * 60))
    disk.add_space()
    while len(list_segment_names(directory)) < 4:
        save_entries(log, make_entry(index := index + 1, data=b"x" * 60))
    log.close()
    reference_wal_parser.parse_and_verify_wal(directory)


def test_new_wal_is_removed_if_directory_sync_fails(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raise_eio(path: Path) -> None:
        raise OSError(5, "Input/output error")

    monkeypatch.setattr("kvorum._member.wal.create.fsync_directory", raise_eio)
    with pytest.raises(WALWriteError, match="cannot create the log"):
        WAL.create(directory, b"meta")
    assert list(directory.iterdir()) == []
