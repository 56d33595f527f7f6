"""Opens a member's log at its newest snapshot."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from pathlib import Path

from kvorum._member.snap.errors import NoSnapshotError
from kvorum._member.snap.snapshotter import SnapshotFiles
from kvorum._member.wal.encoder import SEGMENT_SIZE
from kvorum._member.wal.errors import SnapshotNotFoundError
from kvorum._member.wal.log import WAL, open_log
from kvorum._member.wal.reader import ReadResult, find_latest_snapshot
from kvorum._member.wal.snapshot_record import SnapshotRecord


def open_wal_at_latest_snapshot(
    wal_path: Path, snapshots: SnapshotFiles, *, no_fsync: bool, segment_size: int = 0
) -> tuple[WAL, ReadResult, SnapshotRecord]:
    """Open the log at the latest snapshot that has a record in it. Raises WALError.

    Usually, that snapshot is the latest ``.snap`` file, which saves a search through the log. It is
    a different one if the record of that file did not reach the log, or is above the commit index.
    In that case, the log is searched for its last valid record, as in etcd.
    """
    open_at = partial(
        open_log, wal_path, segment_size=segment_size or SEGMENT_SIZE, unsafe_no_fsync=no_fsync
    )
    with suppress(NoSnapshotError, SnapshotNotFoundError):
        record = SnapshotRecord.from_metadata(snapshots.load_newest().metadata)
        wal, log = open_at(record)
        # A snapshot above the commit index was never used. As in etcd, it does not count.
        if record.index <= log.hard_state.commit:
            return wal, log, record
        wal.close()
    record = find_latest_snapshot(wal_path)
    wal, log = open_at(record)
    return wal, log, record
