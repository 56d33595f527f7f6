"""Gives a member that is starting a new database, from another member.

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

from kvorum._common.fsync import fsync_directory, sync_file
from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.types import MemberID
from kvorum._member.backend import (
    DB_FILE_NAME,
    INDEX_FILE_NAME,
    Backend,
    BackendError,
    Bucket,
    CorruptDatabaseError,
    lmdb_pages,
)
from kvorum._member.backend.bucket import HISTORY_ID_KEY
from kvorum._member.backend.database import LOCK_SUFFIX
from kvorum._member.backend.format_version import has_other_version
from kvorum._member.backend.integrity_check import RecordChecksumError, check_file_integrity
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT, read_value_from_file
from kvorum._member.backend.row_checksums import CHECKSUM_BYTES, checksum_matches
from kvorum._member.config import ServerConfig
from kvorum._member.file_names import BOLT_FILE_NAME, QUARANTINE_SUFFIX
from kvorum._member.membership import RaftCluster, UnsupportedClusterVersionError
from kvorum._member.membership.conf_change_codec import find_removed_members
from kvorum._member.membership.v2store import parse_v2_removed_members
from kvorum._member.mvcc.integrity_checks import list_corrupt_revisions
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER, DB_FORMAT_HEADER
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.peer.http_connection import HttpConnection, encode_request_headers
from kvorum._member.raft.codec import decode_snapshot
from kvorum._member.raft.types import NONE, HardState, Snapshot, SnapshotMetadata
from kvorum._member.server.apply.meta_bucket import CONSISTENT_INDEX_KEY
from kvorum._member.server.errors import BadDataDirectoryError, LogLossError
from kvorum._member.server.repair.cluster_lineage import has_applied_different_entry
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.peer_client import STATUS_NOT_KVORUM, PeerClient
from kvorum._member.server.repair.record_repair import MAX_BATCH_RECORDS, fetch_peer_records
from kvorum._member.server.repair.serve_db import DATABASE_PATH, LENGTH_BYTES
from kvorum._member.server.repair.startup.file_checks import has_content
from kvorum._member.server.snapshots.bolt_import import convert_if_bolt, read_bolt_applied_index
from kvorum._member.snap.bolt_convert import remove_partial_database
from kvorum._member.snap.errors import SnapError
from kvorum._member.snap.snapshotter import TEMPORARY_PREFIX, SnapshotFiles
from kvorum._member.snap.wal_loader import open_wal_at_latest_snapshot
from kvorum._member.wal.snapshot_record import SnapshotRecord
from kvorum._wire.net.urls import parse_url
from kvorum._wire.pb import etcdserverpb as pb

STALL_TIMEOUT_SECONDS: Final = 5.0
"""Seconds without data after which another member is tried."""
PEER_ALSO_CORRUPT_MESSAGE: Final = "its database is damaged, too"

lg = get_logger()


class DatabaseUnavailableError(Exception):
    """Raised when a member has no usable database to send. ``is_final`` is whether a retry is
    pointless."""

    def __init__(self, reason: str, *, is_final: bool = False) -> None:
        super().__init__(reason)
        self.is_final = is_final


class DatabaseReplacer:
    """Holds the log open, which also keeps other processes out of the directory. Raises WALError if
    the log cannot be read."""

    def __init__(self, config: ServerConfig, manifest: DataDirManifest) -> None:
        self._manifest = manifest
        self._database = Path(config.snap_dir) / DB_FILE_NAME
        self._snapshots = SnapshotFiles(Path(config.snap_dir))
        self._wal, self._log, self._log_start = open_wal_at_latest_snapshot(
            Path(config.wal_path), self._snapshots, no_fsync=config.unsafe_no_fsync
        )
        self._corrupt_revisions: list[bytes] | None = None
        self.metadata = pb.Metadata.FromString(self._log.metadata)

    def close(self) -> None:
        self._wal.close()

    def check_log_complete(self) -> None:
        """Raise LogLossError if the log has lost its end. A new database would hide that."""
        last_index, applied = (
            self._log_start.index + len(self._log.entries),
            read_applied_index(self._database),
        )
        if applied > last_index:
            raise LogLossError(f"it ends at entry {last_index}, but entry {applied} was applied")

    def get_removed_members(self) -> set[MemberID]:
        """Return the members that were removed according to the log and its snapshot."""
        commit = self._log.hard_state.commit
        removed = set(
            find_removed_members(entry for entry in self._log.entries if entry.index <= commit)
        )
        with suppress(SnapError):
            removed |= parse_v2_removed_members(self._snapshots.load_newest().data)
        return removed

    async def replace_from_peer(self, http: HttpClient, url: str) -> None:
        """Replace the database with that of the member at ``url``. Raises DatabaseUnavailableError,
        and OSError or WALError if this member's disk fails."""
        received = self._database.with_name(f"{TEMPORARY_PREFIX}-received-{DB_FILE_NAME}")
        converted = self._database.with_name(f"{TEMPORARY_PREFIX}-{DB_FILE_NAME}")
        cluster_id = f"{self.metadata.ClusterID:x}"
        try:
            try:
                snapshot = await _download_database(http, url, cluster_id, received)
                # This comes first, because the advice depends on whether that database is damaged.
                usable = await run_in_thread_to_completion(_convert_and_verify, received, converted)
                self._check_snapshot_matches_log(snapshot.metadata)
                self._check_same_history(snapshot.metadata, usable)
            except (OSError, ValueError, CorruptDatabaseError, BadDataDirectoryError) as error:
                raise DatabaseUnavailableError(str(error) or repr(error)) from error
            self._install_database(snapshot, usable)
        finally:
            remove_partial_database(received)
            remove_partial_database(converted)
        lg.warn("replaced the damaged database", copied_from=url, index=snapshot.metadata.index)

    def _check_snapshot_matches_log(self, meta: SnapshotMetadata) -> None:
        """Raise DatabaseUnavailableError unless the log can continue after this snapshot."""
        if meta.index < self._log_start.index:
            raise DatabaseUnavailableError("its database ends before this member's log begins")
        terms = [self._log_start.term, *(entry.term for entry in self._log.entries)]
        offset = meta.index - self._log_start.index
        if offset >= len(terms) or terms[offset] == meta.term:
            return
        # Entries that were never committed are dropped by the next start if their term is lower.
        is_dropped = offset + 1 == len(terms) or terms[offset + 1] < meta.term
        if meta.index <= self._log.hard_state.commit or not is_dropped:
            raise DatabaseUnavailableError(
                f"its entry {meta.index} differs from the one in this member's log"
            )

    def _check_same_history(self, meta: SnapshotMetadata, database: Path) -> None:
        """Raise DatabaseUnavailableError if the log would continue a database from another
        `cluster_lineage`. Equal terms do not rule that out, because a restore starts again at term
        1."""
        # An empty cluster and all its restores have the same entries in term 1.
        if meta.term <= 1:
            raise DatabaseUnavailableError(
                "it has never had a leader, so nothing shows that it has the same data"
            )
        entries, offset = self._log.entries, meta.index - self._log_start.index - 1
        if not 0 <= offset < len(entries) or entries[offset].term != meta.term:
            return
        if has_applied_different_entry(
            read_value_from_file(database, Bucket.META, HISTORY_ID_KEY), entries[offset]
        ):
            reason = "either its files or this member's are from before a restore"
            raise DatabaseUnavailableError(reason, is_final=True)

    def _install_database(self, snapshot: Snapshot, database: Path) -> None:
        """Record the snapshot like one from the leader, then move its database into place. If this
        is interrupted, the manifest still has the fault, so the next start repeats it."""
        self._manifest.mark_copied_from_peer()
        self._snapshots.save(snapshot)
        wal, (term, vote, commit) = self._wal, self._log.hard_state
        _, index, snapshot_term = snapshot.metadata
        if snapshot_term > term:
            term, vote = snapshot_term, NONE
        wal.write(wal.encode_snapshot(SnapshotRecord.from_metadata(snapshot.metadata)))
        wal.write(wal.encode(HardState(term, vote, max(commit, index)), []))
        wal.sync()  # a start ignores a snapshot beyond the commit index
        self._quarantine_database()
        database.replace(self._database)
        fsync_directory(self._database.parent)

    def switch_to_etcd_database(self) -> bool:
        """If etcd has run here after Kvorum did, have the next start convert etcd's database.
        Return whether it has. This blocks."""
        etcd_index = read_bolt_applied_index(self._database.with_name(BOLT_FILE_NAME))
        if etcd_index <= read_applied_index(self._database) or etcd_index < self._log_start.index:
            return False
        self._manifest.update(member_id=0)
        self._quarantine_database()
        fsync_directory(self._database.parent)
        lg.warn("continuing with etcd's database, which is newer")
        return True

    async def repair_records_from_peers(self, http: HttpClient, urls: list[str]) -> bool:
        """If only single records are corrupt, replace them with copies from the members at these
        URLs. Return whether that has repaired the database. The others may have corrupt records of
        their own, and then cannot send a whole database before they get these from this member."""
        if not urls:
            return False
        if self._corrupt_revisions is None:
            self._corrupt_revisions = await run_in_thread_to_completion(
                _find_repairable_revisions, self._database
            )
        peers, initial_count = (
            PeerClient(http, self.metadata.ClusterID),
            len(self._corrupt_revisions),
        )
        for url in urls:
            while self._corrupt_revisions:
                response = await fetch_peer_records(
                    peers, url, [url], self._corrupt_revisions[:MAX_BATCH_RECORDS]
                )
                if not response.records:
                    break
                await run_in_thread_to_completion(write_records, self._database, response.records)
                self._corrupt_revisions = [
                    rev for rev in self._corrupt_revisions if rev not in response.records
                ]
                lg.warn("replaced damaged records", count=len(response.records), copied_from=url)
        return initial_count > 0 and not self._corrupt_revisions

    def _quarantine_database(self) -> None:
        """Quarantine the database, and delete the files that were built from it."""
        database = self._database
        for name in (INDEX_FILE_NAME, f"received-{INDEX_FILE_NAME}"):
            remove_partial_database(database.with_name(name))
        if has_content(database):
            database.replace(database.with_name(DB_FILE_NAME + QUARANTINE_SUFFIX))
        database.with_name(DB_FILE_NAME + LOCK_SUFFIX).unlink(missing_ok=True)


def is_older_than_snapshot(database: Path) -> bool:
    """Whether a database lacks entries that a ``.snap`` file next to it covers."""
    try:
        snapshot = SnapshotFiles(database.parent).load_newest()
    except SnapError:
        return False
    return read_applied_index(database) < snapshot.metadata.index


def read_applied_index(database: Path) -> int:
    """Return the consistent index of a corrupt database, or 0 if it cannot be read."""
    with suppress(CorruptDatabaseError, OSError):
        stored = lmdb_pages.LAYOUT_SUPPORTED and lmdb_pages.read_inline_value(
            database, Bucket.META.encode(), CONSISTENT_INDEX_KEY
        )
        if stored and checksum_matches(CONSISTENT_INDEX_KEY, stored):
            return int.from_bytes(stored[:-CHECKSUM_BYTES], "big")
    return 0


def read_peer_urls(database: Path, local: int) -> list[str]:
    """Return the URLs of the other members in a database, or none if it is corrupt. Blocks."""
    with suppress(BackendError, OSError, ValueError, UnsupportedClusterVersionError):
        with suppress(RecordChecksumError):
            check_file_integrity(database, check_records=True)
        with closing(Backend(database)) as backend:
            cluster = RaftCluster(0, MemberID(local), backend)
            cluster.restore()
            return [url for other in cluster.remote_members() for url in other.peer_urls]
    return []


def _find_repairable_revisions(database: Path) -> list[bytes]:
    """Return the revisions of the corrupt records, or an empty list if anything else is corrupt,
    too."""
    try:
        check_file_integrity(database, check_records=True)
    except RecordChecksumError:
        with closing(Backend(database)) as backend:
            return list_corrupt_revisions(backend)
    except (CorruptDatabaseError, OSError):
        pass
    return []


def write_records(database: Path, records: Mapping[bytes, bytes]) -> None:
    """Write records, by revision, to a database that is not in use. Raises BackendError."""
    with closing(Backend(database)) as backend:
        for rev, record in records.items():
            backend.put(Bucket.KEY, rev, record)
        backend.commit_now()


def _convert_and_verify(received: Path, converted: Path) -> Path:
    """Return the path of a received database in Kvorum's format, after checking all of it."""
    usable = convert_if_bolt(received, converted)
    if has_other_version(usable):
        raise BadDataDirectoryError("its database is from another release of Kvorum")
    try:
        check_file_integrity(usable, check_records=True)
    except CorruptDatabaseError as error:
        raise CorruptDatabaseError(f"{PEER_ALSO_CORRUPT_MESSAGE}: {error}") from error
    return usable


async def _download_database(http: HttpClient, url: str, cluster_id: str, target: Path) -> Snapshot:
    """Receive a database, and return its snapshot. Raises DatabaseUnavailableError, OSError,
    ValueError."""
    parsed_url = parse_url(url)
    loop = asyncio.get_running_loop()
    async with asyncio.timeout(STALL_TIMEOUT_SECONDS):
        connection = await http.dialer.connect(parsed_url, lambda: HttpConnection(loop))
    try:
        with target.open("wb") as file:
            receiver = _DatabaseReceiver(file)
            headers = [(CLUSTER_ID_HEADER, cluster_id), (DB_FORMAT_HEADER, RAW_COPY_FORMAT)]
            connection.start_request(
                receiver, encode_request_headers("GET", parsed_url, DATABASE_PATH, headers, 0)
            )
            while not receiver.completed.done():
                size = receiver.size
                await asyncio.wait((receiver.completed,), timeout=STALL_TIMEOUT_SECONDS)
                if not receiver.completed.done() and receiver.size == size:
                    raise TimeoutError("the member has stopped sending")
            receiver.completed.result()
            file.flush()
            sync_file(file.fileno())
    finally:
        connection.abort()
    return decode_snapshot(bytes(receiver.header_bytes[LENGTH_BYTES:]))


class _DatabaseReceiver:
    """Writes the response to a file, except for the snapshot at its start."""

    def __init__(self, file: IO[bytes]) -> None:
        self.completed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.header_bytes = bytearray()
        self.size = 0
        self._file = file

    def on_headers(self, status: int, headers: dict[str, str]) -> None:
        if status == STATUS_NOT_KVORUM:
            self.on_error(
                DatabaseUnavailableError(
                    "it runs etcd, which cannot send its database", is_final=True
                )
            )
        elif status != 200:
            self.on_error(DatabaseUnavailableError(f"it responded with status {status}"))

    def on_data(self, chunk: bytes) -> None:
        self.size += len(chunk)
        header = self.header_bytes
        while chunk:
            header_size = LENGTH_BYTES
            if len(header) >= LENGTH_BYTES:
                header_size += int.from_bytes(header[:LENGTH_BYTES], "big")
            missing = header_size - len(header)
            if missing <= 0:
                self._file.write(chunk)
                return
            header += chunk[:missing]
            chunk = chunk[missing:]

    def on_complete(self) -> None:
        if not self.completed.done():
            self.completed.set_result(None)

    def on_error(self, error: Exception) -> None:
        if not self.completed.done():
            self.completed.set_exception(error)
