"""Checks a write-ahead log, and the Raft snapshots next to the database, for ``verify``."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from kvorum._cli.utl.verify_findings import VerifyFindings
from kvorum._member.raft import codec
from kvorum._member.snap.errors import CorruptSnapshotError
from kvorum._member.snap.snapshotter import SnapshotFiles, read_snapshot
from kvorum._member.wal.decoder import Decoder, open_segment_for_reading
from kvorum._member.wal.errors import UnexpectedEOFError, WALError
from kvorum._member.wal.reader import find_latest_snapshot
from kvorum._member.wal.record import RecordType
from kvorum._member.wal.segment_names import list_segments
from kvorum._member.wal.snapshot_record import SnapshotRecord


def verify_wal(directory: Path, applied: int | None) -> VerifyFindings:
    """Check a log. ``applied`` is the last entry that was applied to the database, if it is
    known."""
    findings = VerifyFindings(directory)
    scanner = _WALScanner()
    torn_notice = ""
    try:
        scanner.scan(directory)
    except UnexpectedEOFError as error:
        if error.path != scanner.last_segment:
            # After a crash, only the end of the last segment can be incomplete. That entry was
            # never acknowledged.
            findings.add_problem(str(error), _describe_lost_writes(scanner.last, applied))
        else:
            torn_notice = "; the last write is incomplete, but it was never acknowledged"
    except WALError as error:
        findings.add_problem(str(error), _describe_lost_writes(scanner.last, applied))
    findings.summary = (
        f"entries {scanner.first} to {scanner.last}, committed {scanner.commit}{torn_notice}"
    )
    if findings.is_intact and applied is not None:
        _compare_wal_with_database(findings, directory, scanner.last, applied)
    return findings


def _describe_lost_writes(last: int, applied: int | None) -> str:
    """Describe the lost data if all entries after ``last`` are lost."""
    if applied is None or applied <= last:
        return f"all writes after entry {last}"
    return f"all writes after entry {applied}, which is the last one in the database"


def _compare_wal_with_database(
    findings: VerifyFindings, directory: Path, last: int, applied: int
) -> None:
    start = find_latest_snapshot(directory).index
    if applied > last:
        findings.add_problem(
            f"the log ends at entry {last}, but the database contains entry {applied}",
            f"all writes after entry {applied}. No member can start with these files, but you can"
            " restore the database with `kvorumutl snapshot restore --skip-hash-check`",
        )
    elif applied < start:
        findings.add_problem(
            f"the database ends at entry {applied}, before the snapshot at entry {start}",
            f"all writes after entry {applied}",
        )


class _WALScanner:
    """Finds the first, last and committed index of a log. If `scan` raises an error, they describe
    the entries before the corruption."""

    def __init__(self) -> None:
        self.first = self.last = self.commit = 0
        self.last_segment = Path()
        """The last segment, the only one that can end with an interrupted write."""

    def scan(self, directory: Path) -> None:
        with ExitStack() as stack:
            sources = [
                open_segment_for_reading(directory / str(name)) for name in list_segments(directory)
            ]
            for source in sources:
                stack.enter_context(source.file)
            self.last_segment = sources[-1].path
            for kind, data in Decoder(sources):
                if kind == RecordType.ENTRY:
                    # The index can be lower than before if a new leader has replaced entries.
                    self.last = codec.decode_entry(data).index
                    self.first = self.first or self.last
                elif kind == RecordType.STATE:
                    self.commit = codec.decode_hard_state(data).commit
                elif kind == RecordType.SNAPSHOT:
                    # A snapshot from a leader replaces entries that are not in the log.
                    self.last = max(self.last, SnapshotRecord.decode(data).index)


def verify_snap_files(directory: Path) -> VerifyFindings:
    """Check the ``.snap`` files. No data is lost if they are corrupt, because a member can start
    without them."""
    findings = VerifyFindings(directory)
    files = SnapshotFiles(directory).list_files()
    for path in files:
        try:
            read_snapshot(path)
        except CorruptSnapshotError as error:
            findings.add_problem(str(error), "")
    findings.summary = f"{len(files)} raft snapshots"
    return findings
