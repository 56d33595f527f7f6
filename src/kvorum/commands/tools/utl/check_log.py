"""Checks a write-ahead log, and the Raft snapshots next to the database, for ``verify``."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from kvorum.commands.tools.utl.findings import Findings
from kvorum.member.raft import codec
from kvorum.member.snap.errors import BrokenSnapshot
from kvorum.member.snap.snapshotter import SnapshotFiles, read_snapshot
from kvorum.member.wal.decoder import Decoder, open_source
from kvorum.member.wal.errors import UnexpectedEOF, WALError
from kvorum.member.wal.names import list_segments
from kvorum.member.wal.reading import latest_snapshot
from kvorum.member.wal.record import RecordType
from kvorum.member.wal.snapshot import SnapshotRecord


def check_log(folder: Path, applied: int | None, ever_applied: int = 0) -> Findings:
    """Check a log. ``applied`` is the last entry that was applied to the database, if it is
    known, and ``ever_applied`` the one in the member's `AppliedFile`."""
    findings = Findings(folder)
    entries = _Entries()
    torn = ""
    try:
        entries.read(folder)
    except UnexpectedEOF as error:
        if error.path != entries.end:
            # After a crash, only the end of the last segment can be incomplete. That entry was
            # never acknowledged.
            findings.add(str(error), _after(entries.last, applied))
        else:
            torn = "; the last write is incomplete, but it was never acknowledged"
    except WALError as error:
        findings.add(str(error), _after(entries.last, applied))
    findings.holds = f"entries {entries.first} to {entries.last}, committed {entries.commit}{torn}"
    if findings.is_sound and applied is not None:
        _compare(findings, folder, entries.last, applied)
    if findings.is_sound and ever_applied > entries.last:
        findings.add(
            f"the log ends at entry {entries.last}, but entry {ever_applied} was applied",
            f"all writes after entry {entries.last}",
        )
    return findings


def _after(last: int, applied: int | None) -> str:
    """Describe the lost data if all entries after ``last`` are lost."""
    if applied is None or applied <= last:
        return f"all writes after entry {last}"
    return f"all writes after entry {applied}, which is the last one in the database"


def _compare(findings: Findings, folder: Path, last: int, applied: int) -> None:
    start = latest_snapshot(folder).index
    if applied > last:
        findings.add(
            f"the log ends at entry {last}, but the database contains entry {applied}",
            f"all writes after entry {applied}. No member can start with these files, but you can"
            " restore the database with `kvorumutl snapshot restore --skip-hash-check`",
        )
    elif applied < start:
        findings.add(
            f"the database ends at entry {applied}, before the snapshot at entry {start}",
            f"all writes after entry {applied}",
        )


class _Entries:
    """The entries of a log. If `read` raises an error, these are the entries before the damage."""

    def __init__(self) -> None:
        self.first = self.last = self.commit = 0
        self.end = Path()
        """The last segment, the only one that can end with an interrupted write."""

    def read(self, folder: Path) -> None:
        with ExitStack() as opened:
            sources = [open_source(folder / str(name)) for name in list_segments(folder)]
            for source in sources:
                opened.enter_context(source.file)
            self.end = sources[-1].path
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


def check_snapshots(folder: Path) -> Findings:
    """Check the ``.snap`` files. No data is lost if they are damaged, because a member can start
    without them."""
    findings = Findings(folder)
    files = SnapshotFiles(folder).files()
    for path in files:
        try:
            read_snapshot(path)
        except BrokenSnapshot as error:
            findings.add(str(error), "")
    findings.holds = f"{len(files)} raft snapshots"
    return findings
