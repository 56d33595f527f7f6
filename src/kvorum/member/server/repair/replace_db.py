"""Gives a member that is starting a new database, from another member or from its own log.

The log must be intact, because it has the votes and entries that this member has acknowledged. The
other member's database is like a snapshot from the leader: it has only committed entries, and the
log continues after it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path
from typing import IO, Final

from kvorum.common.config import ServerConfig
from kvorum.common.directories import fsync_directory, sync_file
from kvorum.common.log import get_logger
from kvorum.common.net.urls import parse_url
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.types import MemberID
from kvorum.member.backend import (
    FILE_NAME,
    INDEX_NAME,
    Backend,
    BackendError,
    Bucket,
    CorruptError,
    pages,
)
from kvorum.member.backend.bucket import HISTORY
from kvorum.member.backend.check import CorruptRecords, check_file
from kvorum.member.backend.database import LOCK_SUFFIX
from kvorum.member.backend.image import FORMAT, image_value
from kvorum.member.backend.sums import SIZE, is_sound
from kvorum.member.membership import FutureVersion, RaftCluster
from kvorum.member.membership.changes import removed_by
from kvorum.member.membership.v2store import removed_in
from kvorum.member.mvcc.integrity import damaged_revisions
from kvorum.member.peer.handshake import CLUSTER_ID, IMAGES
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.peer.http_connection import HttpConnection, request_head
from kvorum.member.raft.codec import decode_snapshot
from kvorum.member.raft.types import NONE, HardState, Snapshot, SnapshotMetadata
from kvorum.member.server.apply.meta import CONSISTENT_INDEX
from kvorum.member.server.errors import BadDataDirectory, LostLog
from kvorum.member.server.repair.applied_file import AppliedFile, check_log_end
from kvorum.member.server.repair.history import is_other_entry
from kvorum.member.server.repair.manifest import Fault, Manifest
from kvorum.member.server.repair.peer_requests import NOT_KVORUM, PeerClient
from kvorum.member.server.repair.records import MAX_BATCH, request_records
from kvorum.member.server.repair.serve_db import LENGTH_BYTES, PATH
from kvorum.member.server.repair.startup_check import QUARANTINE_SUFFIX
from kvorum.member.server.snapshots.goimport import made_usable
from kvorum.member.snap.convert import remove_partial
from kvorum.member.snap.errors import SnapError
from kvorum.member.snap.newest import open_newest
from kvorum.member.snap.snapshotter import TEMPORARY_PREFIX, SnapshotFiles
from kvorum.member.wal.errors import WALError
from kvorum.member.wal.reading import check_history
from kvorum.member.wal.snapshot import SnapshotRecord

STALL_SECONDS: Final = 5.0
"""Seconds without data after which another member is tried."""
DAMAGED_TOO: Final = "its database is damaged, too"

lg = get_logger()


class NoDatabase(Exception):
    """Raised when a member has no usable database to send. ``is_final`` is whether asking it again
    is pointless."""

    def __init__(self, why: str, *, is_final: bool = False) -> None:
        super().__init__(why)
        self.is_final = is_final


class DatabaseReplacer:
    """Holds the log open, which also keeps other processes out of the directory. Raises WALError if
    the log cannot be read."""

    def __init__(self, config: ServerConfig, manifest: Manifest) -> None:
        self._manifest = manifest
        self._max_learners = config.max_learners
        self._applied_file = AppliedFile(config.member_dir)
        self._database = Path(config.snap_dir) / FILE_NAME
        self._quarantined = self._database.with_name(FILE_NAME + QUARANTINE_SUFFIX)
        self._snapshots = SnapshotFiles(Path(config.snap_dir))
        self._wal, self._log, self._start = open_newest(
            Path(config.wal_path), self._snapshots, no_fsync=config.unsafe_no_fsync
        )
        self._damaged: list[bytes] | None = None
        self.metadata = pb.Metadata.FromString(self._log.metadata)

    def close(self) -> None:
        self._wal.close()

    def check_log(self) -> None:
        """Raise LostLog if the log has lost its end. A new database would hide that."""
        last, applied = self._start.index + len(self._log.entries), applied_index(self._database)
        if applied > last:
            raise LostLog(f"it ends at entry {last}, but entry {applied} was applied")
        check_log_end(last, self._manifest, self._applied_file)

    def removed_members(self) -> set[MemberID]:
        """Return the members that were removed according to the log and its snapshot."""
        commit = self._log.hard_state.commit
        removed = set(removed_by(entry for entry in self._log.entries if entry.index <= commit))
        with suppress(SnapError):
            removed |= removed_in(self._snapshots.load_newest().data)
        return removed

    async def fetch(self, http: HttpClient, url: str) -> None:
        """Replace the database with that of the member at ``url``. Raises NoDatabase, and OSError
        or WALError if this member's disk fails."""
        received = self._database.with_name(f"{TEMPORARY_PREFIX}-received-{FILE_NAME}")
        converted = self._database.with_name(f"{TEMPORARY_PREFIX}-{FILE_NAME}")
        cluster = f"{self.metadata.ClusterID:x}"
        try:
            try:
                snapshot = await _download(http, url, cluster, received)
                self._check_fits_log(snapshot.metadata)
                usable = await asyncio.to_thread(_verified, received, converted)
                self._check_same_history(snapshot.metadata, usable)
            except (OSError, ValueError, CorruptError, BadDataDirectory) as error:
                raise NoDatabase(str(error) or repr(error)) from error
            self._install(snapshot, usable)
        finally:
            remove_partial(received)
            remove_partial(converted)
        lg.warn("replaced the damaged database", copied_from=url, index=snapshot.metadata.index)

    def _check_fits_log(self, meta: SnapshotMetadata) -> None:
        """Raise NoDatabase unless the log can continue after this snapshot."""
        if meta.index < self._start.index:
            raise NoDatabase("its database ends before this member's log begins")
        terms = [self._start.term, *(entry.term for entry in self._log.entries)]
        at = meta.index - self._start.index
        if at >= len(terms) or terms[at] == meta.term:
            return
        # Entries that were never committed are dropped by the next start if their term is lower.
        is_dropped = at + 1 == len(terms) or terms[at + 1] < meta.term
        if meta.index <= self._log.hard_state.commit or not is_dropped:
            raise NoDatabase(f"its entry {meta.index} differs from the one in this member's log")

    def _check_same_history(self, meta: SnapshotMetadata, database: Path) -> None:
        """Raise NoDatabase if the log would continue a database from another `history`. Equal terms
        do not rule that out, because a restore starts again at term 1."""
        # An empty cluster and all its restores have the same entries in term 1.
        if meta.term <= 1:
            raise NoDatabase(
                "it has never had a leader, so nothing shows that it has the same data"
            )
        entries, at = self._log.entries, meta.index - self._start.index - 1
        if not 0 <= at < len(entries) or entries[at].term != meta.term:
            return
        if is_other_entry(image_value(database, Bucket.META, HISTORY), entries[at]):
            why = "either its files or this member's are from before a restore"
            raise NoDatabase(why, is_final=True)

    def _install(self, snapshot: Snapshot, database: Path) -> None:
        """Record the snapshot like one from the leader, then move its database into place. If this
        is interrupted, the manifest still has the fault, so the next start repeats it."""
        self._manifest.record_copy()
        self._snapshots.save(snapshot)
        wal, (term, vote, commit) = self._wal, self._log.hard_state
        _, index, newest = snapshot.metadata
        if newest > term:
            term, vote = newest, NONE
        wal.write(wal.encode_snapshot(SnapshotRecord.of(snapshot.metadata)))
        wal.write(wal.encode(HardState(term, vote, max(commit, index)), []))
        wal.sync()  # a start ignores a snapshot beyond the commit index
        self._quarantine()
        database.replace(self._database)
        fsync_directory(self._database.parent)

    def rebuild(self) -> bool:
        """If the log has the whole history, replace the database with an empty one, which the start
        then fills. Return whether it has.

        A database that differs from the others is not rebuilt, because its log may be the cause.
        """
        facts = self._manifest.facts
        if not facts.can_replay(self._max_learners) or facts.fault == Fault.DIVERGED:
            return False
        try:
            check_history(self._wal.directory)
        except WALError as error:
            lg.warn("cannot rebuild the database from the log", error=str(error))
            return False
        # An undo must not mistake the file from an earlier repair for this one's.
        if has_database := self._has_database():
            self._quarantined.unlink(missing_ok=True)
            fsync_directory(self._database.parent)
        can_undo = has_database or (facts.is_rebuilding and facts.can_undo_rebuild)
        self._manifest.update(is_rebuilding=True, can_undo_rebuild=can_undo, last_fault=facts.fault)
        self._quarantine()
        self._database.touch(mode=0o600)
        fsync_directory(self._database.parent)
        lg.warn("rebuilding the damaged database from the log")
        return True

    async def fetch_records(self, http: HttpClient, urls: list[str]) -> bool:
        """If only single records are damaged, replace them with copies from the members at these
        URLs. Return whether that has repaired the database. The others may have damaged records of
        their own, and then cannot send a whole database before they get these from this member."""
        if self._manifest.facts.fault != Fault.DAMAGED or not urls:
            return False
        if self._damaged is None:
            self._damaged = await asyncio.to_thread(_repairable_revisions, self._database)
        peers, before = PeerClient(http, self.metadata.ClusterID), len(self._damaged)
        for url in urls:
            while self._damaged:
                copies = await request_records(peers, url, [url], self._damaged[:MAX_BATCH])
                if not copies.records:
                    break
                await asyncio.to_thread(write_records, self._database, copies.records)
                self._damaged = [rev for rev in self._damaged if rev not in copies.records]
                lg.warn("replaced damaged records", count=len(copies.records), copied_from=url)
        return before > 0 and not self._damaged

    def _has_database(self) -> bool:
        return self._database.exists() and self._database.stat().st_size > 0

    def _quarantine(self) -> None:
        """Set the database aside, and delete the files that were built from it."""
        database = self._database
        for name in (INDEX_NAME, f"received-{INDEX_NAME}"):
            remove_partial(database.with_name(name))
        if self._has_database():
            database.replace(self._quarantined)
        database.with_name(FILE_NAME + LOCK_SUFFIX).unlink(missing_ok=True)


def is_older_than_snapshot(database: Path) -> bool:
    """Whether a database lacks entries that a ``.snap`` file next to it covers."""
    try:
        snapshot = SnapshotFiles(database.parent).load_newest()
    except SnapError:
        return False
    return applied_index(database) < snapshot.metadata.index


def applied_index(database: Path) -> int:
    """Return the consistent index of a damaged database, or 0 if it cannot be read."""
    with suppress(CorruptError, OSError):
        stored = pages.SUPPORTED and pages.small_value(
            database, Bucket.META.encode(), CONSISTENT_INDEX
        )
        if stored and is_sound(CONSISTENT_INDEX, stored):
            return int.from_bytes(stored[:-SIZE], "big")
    return 0


def listed_peer_urls(database: Path, local: int) -> list[str]:
    """Return the URLs of the other members in a database, or none if it is damaged. This blocks."""
    with suppress(BackendError, OSError, ValueError, FutureVersion):
        check_file(database, records=True)
        with closing(Backend(database)) as backend:
            cluster = RaftCluster(0, MemberID(local), backend)
            cluster.restore()
            return [url for other in cluster.others() for url in other.peer_urls]
    return []


def _repairable_revisions(database: Path) -> list[bytes]:
    """Return the revisions of the damaged records; none if anything else is damaged, too."""
    try:
        check_file(database, records=True)
    except CorruptRecords:
        with closing(Backend(database)) as backend:
            return damaged_revisions(backend)
    except (CorruptError, OSError):
        pass
    return []


def write_records(database: Path, records: Mapping[bytes, bytes]) -> None:
    """Write records, by revision, to a database that is not in use. Raises BackendError."""
    with closing(Backend(database)) as backend:
        for rev, record in records.items():
            backend.put(Bucket.KEY, rev, record)
        backend.commit_now()


def _verified(received: Path, converted: Path) -> Path:
    """Return the path of a received database in Kvorum's format, after checking all of it."""
    usable = made_usable(received, converted)
    try:
        check_file(usable, records=True)
    except CorruptError as error:
        raise CorruptError(f"{DAMAGED_TOO}: {error}") from error
    return usable


async def _download(http: HttpClient, url: str, cluster: str, target: Path) -> Snapshot:
    """Receive a database, and return its snapshot. Raises NoDatabase, OSError, ValueError."""
    where = parse_url(url)
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(STALL_SECONDS):
        connection = await http.dialer.connect(where, lambda: HttpConnection(loop))
    try:
        with target.open("wb") as file:
            reply = _Reply(file)
            headers = [(CLUSTER_ID, cluster), (IMAGES, FORMAT)]
            connection.begin(reply, request_head("GET", where, PATH, headers, 0))
            while not reply.whole.done():
                size = reply.size
                await asyncio.wait((reply.whole,), timeout=STALL_SECONDS)
                if not reply.whole.done() and reply.size == size:
                    raise TimeoutError("the member has stopped sending")
            reply.whole.result()
            file.flush()
            sync_file(file.fileno())
    finally:
        connection.abort()
    return decode_snapshot(bytes(reply.head_bytes[LENGTH_BYTES:]))


class _Reply:
    """Writes the response to a file, except for the snapshot at its start."""

    def __init__(self, file: IO[bytes]) -> None:
        self.whole: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.head_bytes = bytearray()
        self.size = 0
        self._file = file

    def head(self, status: int, headers: dict[str, str]) -> None:
        if status == NOT_KVORUM:
            self.lost(NoDatabase("it runs etcd, which cannot send its database", is_final=True))
        elif status != 200:
            self.lost(NoDatabase(f"it responded with status {status}"))

    def data(self, piece: bytes) -> None:
        self.size += len(piece)
        head = self.head_bytes
        while piece:
            wanted = LENGTH_BYTES
            if len(head) >= LENGTH_BYTES:
                wanted += int.from_bytes(head[:LENGTH_BYTES], "big")
            missing = wanted - len(head)
            if missing <= 0:
                self._file.write(piece)
                return
            head += piece[:missing]
            piece = piece[missing:]

    def done(self) -> None:
        if not self.whole.done():
            self.whole.set_result(None)

    def lost(self, error: Exception) -> None:
        if not self.whole.done():
            self.whole.set_exception(error)
