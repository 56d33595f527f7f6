"""Read changes from a Kvorum member: its database, and what its server reports."""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from math import inf
from pathlib import Path
from typing import Final, NamedTuple, TypeVar

from kvorum._common.errors import EtcdError
from kvorum._common.types import KeyValuePair, LeaseID
from kvorum._member.backend import Bucket, ReadView
from kvorum._member.ipc import to_server
from kvorum._member.ipc.connection import RemoteFunction
from kvorum._member.ipc.sidecar_messages import OUTCOME_REJECTED, LeaseEvent, ServerActivityReport
from kvorum._member.lease.record_codec import decode_record
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.kv_codec import decode_lease_id
from kvorum._member.mvcc.revision import (
    SCHEDULED_COMPACT_KEY,
    encode_rev_key,
    is_valid_next_revision,
    main_revision,
    rev_lower_bound,
)
from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.full_backup import write_full_backup
from kvorum._operations.backup.increment_codec import (
    FALLBACK_TTL_SECONDS,
    ChangeBatch,
    compute_revision_crc,
)
from kvorum._operations.backup.source import (
    HistoryGapError,
    LastArchivedRevision,
    find_replaced_by_snapshot,
)
from kvorum._operations.backup.timelines import Timeline
from kvorum._operations.sidecar.insight.revision_authors import RevisionAuthorTracker
from kvorum._operations.sidecar.insight.sidecar_context import SidecarContext
from kvorum._wire.pb import backuppb as pb

FLUSH_THRESHOLD_BYTES: Final = 8 << 20
"""Once this many bytes of changes are pending, they are backed up immediately instead of at the
next interval."""
READ_BATCH_BYTES: Final = 8 << 20
"""Bytes of changes to read from the database at a time."""
CLOCK_TOLERANCE_SECONDS: Final = 60
"""Seconds by which clocks may differ before a stopping member mistakes its lag for a rollback."""
_AUTH_BUCKETS: Final = (Bucket.AUTH, Bucket.AUTH_USERS, Bucket.AUTH_ROLES)

T = TypeVar("T")


class MemberBackupSource:
    """Provides the changes of a member. The caller must forward the server's reports, which contain
    the information that is not in the database."""

    def __init__(self, context: SidecarContext, writers: RevisionAuthorTracker) -> None:
        self.flush_needed = asyncio.Event()
        self.cluster = context.cluster_id
        self.is_member_stopping = False
        """Whether the member has left the cluster, so that its data may be out of date."""
        self._context = context
        self._writers = writers
        self._report_number = 0
        self._put_bytes = self._put_bytes_at_take = 0
        """The total bytes put, as of the last report and as of the last `take_changes`."""
        self._last_revision = self._revision_crc = 0
        self.saved_revision = 0
        """Changes up to this revision are in files."""
        self._progress = asyncio.Event()
        self._reset_lease_and_auth_tracking(0)

    def _reset_lease_and_auth_tracking(self, revision: int) -> None:
        """Include all leases and users in the next changes, because they may have changed
        unobserved until this revision."""
        self._lease_events: list[LeaseEvent] = []
        self._has_caught_up = self._has_saved_all_leases = False
        self._users_at = revision
        self.flush_needed.clear()

    def on_server_report(self, report: ServerActivityReport) -> None:
        if not report.is_complete or report.sequence != self._report_number + 1:
            self._reset_lease_and_auth_tracking(report.revision)
        self._report_number, self._put_bytes = report.sequence, report.put_bytes
        if not self._last_revision:
            return  # another member takes the backups
        self._lease_events += report.leases
        for event in report.events:
            if event.kind.startswith("auth_") and event.outcome != OUTCOME_REJECTED:
                self._users_at = self._users_at or event.revision
                # Users are backed up as they are when changes are taken, so that should happen
                # soon.
                self.flush_needed.set()
        if self._put_bytes - self._put_bytes_at_take >= FLUSH_THRESHOLD_BYTES:
            self.flush_needed.set()

    async def wait_until_saved(self, revision: int) -> None:
        """Wait until all changes up to a revision are in files. A compaction is about to delete
        them."""
        while 0 < self.saved_revision < revision:
            self.flush_needed.set()
            self._progress.clear()
            await self._progress.wait()

    # The `BackupSource` interface

    async def start_collecting(self, end: LastArchivedRevision | None) -> None:
        self.stop_collecting()
        store = await self._read_current_store()
        after = int(store.rev) if end is None else end.revision
        self._reset_lease_and_auth_tracking(int(store.rev))
        if end is not None:
            if end.revision > store.rev:
                raise HistoryGapError(
                    f"the backups reach revision {end.revision}, but the cluster is only at"
                    f" {store.rev} because it was restored from a backup"
                )
            if end.revision_crc not in (None, _read_revision_crc(store, after)):
                await self._check_not_compacted(after)
                raise HistoryGapError(
                    f"revision {after} in the cluster differs from the one in the backups"
                )
        self._revision_crc = _read_revision_crc(store, after)
        self._last_revision = self.saved_revision = after

    async def find_diverged(self, timelines: list[Timeline]) -> set[str]:
        store = await self._read_current_store()
        current_at = self._find_up_to_date_time()
        ahead = {
            timeline.name
            for timeline in timelines
            if any(one.last > store.rev and one.time < current_at for one in timeline.data_backups)
        }
        # The last revision of each writer that this member can compare.
        ends = {
            (timeline.name, one.writer): one
            for timeline in timelines
            for one in timeline.changes
            if one.revision_crc and one.last <= store.rev
        }
        differing = [
            end
            for end in ends.values()
            if _read_revision_crc(store, end.last) not in (0, end.revision_crc)
        ]
        compacted = await self._call_server(to_server.COMPACTED_REVISION)
        diverged = ahead | {end.timeline for end in differing if end.last > compacted}
        return diverged | find_replaced_by_snapshot(timelines, int(store.rev))

    def _find_up_to_date_time(self) -> float:
        """Return a time such that this member has the revisions of all earlier backups."""
        context = self._context
        is_alone = [member.id for member in context.members] == [context.member_id]
        if is_alone or not self.is_member_stopping:
            return inf
        # It may be behind by now, but it was up to date when it started to serve.
        return context.started_at - CLOCK_TOLERANCE_SECONDS

    async def _read_current_store(self) -> StoreReader:
        # Otherwise, a member that is not up to date would conclude that the archive has a different
        # history.
        reason = (
            ""
            if self.is_member_stopping
            else await self._call_server(to_server.WAIT_UNTIL_UP_TO_DATE)
        )
        if reason:
            raise BackupError(f"this member cannot reach a majority of the cluster: {reason}")
        return await self._context.files.refresh()

    async def _call_server(self, function: RemoteFunction[[], T]) -> T:
        try:
            return await self._context.server.request(function)
        except EtcdError as error:
            raise BackupError(
                f"this member cannot reach a majority of the cluster: {error}"
            ) from None

    async def _check_not_compacted(self, after: int) -> None:
        """Raises HistoryGapError if a revision later than ``after`` may have been deleted."""
        compacted = await self._call_server(to_server.COMPACTED_REVISION)
        if compacted > after:
            raise HistoryGapError(
                f"revisions {after + 1} to {compacted} were compacted before they were backed up"
            )

    def stop_collecting(self) -> None:
        self._last_revision = self.saved_revision = 0
        self._progress.set()
        self._reset_lease_and_auth_tracking(0)

    async def take_changes(self) -> ChangeBatch:
        # The caller writes changes to a file before it takes the next ones.
        after = self.saved_revision = self._last_revision
        self._progress.set()
        self.flush_needed.clear()
        self._put_bytes_at_take = self._put_bytes
        users_at, self._users_at = self._users_at, 0
        files = self._context.files
        await files.refresh()
        until = int(files.committed_revision)
        with files.open_view() as view:
            # This order ensures that everything in the view has been reported, and that nothing was
            # compacted from it.
            await self._call_server(to_server.SEND_REPORT)
            await self._check_not_compacted(after)
            batch = await asyncio.to_thread(_read_record_batch, view, after, until)
        lease_events = [event for event in self._lease_events if event.revision <= batch.last]
        self._lease_events = self._lease_events[len(lease_events) :]
        leases = [
            pb.LeaseChange(revision=event.revision, id=event.id, ttl=event.ttl)
            for event in lease_events
        ]
        leases_at = 0
        # Once this source has caught up, the server's reports cover all further lease changes.
        has_more, self._has_caught_up = (
            batch.has_more or not self._has_caught_up,
            not batch.has_more,
        )
        if has_more:
            # What has happened to other leases may be unknown, but each key needs its lease.
            leases = batch.attached_leases + leases
            self._users_at, users_at = users_at or self._users_at, 0
        elif not self._has_saved_all_leases:
            self._has_saved_all_leases = True
            # The others may have granted more leases at this revision, which a list that claims to
            # be complete would delete.
            leases_at = 0 if self.is_member_stopping else batch.last
            leases = batch.leases + leases
        self._last_revision, self._revision_crc = (
            batch.last,
            batch.revision_crc or self._revision_crc,
        )
        return ChangeBatch(
            after,
            batch.last,
            self._revision_crc,
            [batch.items],
            await self._list_write_times_and_users(after, batch.last),
            leases,
            leases_at,
            batch.users if users_at else (),
            users_at,
            has_more=has_more,
        )

    async def _list_write_times_and_users(self, after: int, last: int) -> list[pb.Writing]:
        writes: list[pb.Writing] = []
        for runs in self._writers.iter_author_runs(after + 1, last):
            writes += [
                pb.Writing(revision=revision, time=time or 0, user=user or "")
                for revision, time, user in runs
            ]
            await asyncio.sleep(0)
        return writes

    async def save_full_backup(self, target: Path) -> int:
        files = self._context.files
        await files.refresh()
        revision = int(files.committed_revision)
        with files.open_view() as view:
            await asyncio.to_thread(write_full_backup, view, revision, target)
        return revision

    async def fetch_revision(self) -> int:
        return int((await self._context.files.refresh()).rev)

    async def fetch_majority_hash(self, revision: int) -> KeyValueHash:
        try:
            hashes = await self._context.server.request(to_server.HASHES, revision)
        except EtcdError as error:
            raise BackupError(f"there is no hash to compare with: {error}") from None
        local, *others = (KeyValueHash(*fields) for fields in hashes)
        # A hash leaves out compacted revisions, and members compact at different times.
        comparable = [
            local,
            *(
                one
                for one in others
                if (one.compact_rev, one.rev) == (local.compact_rev, local.rev)
            ),
        ]
        # In a tie, this member's hash wins, because it comes first.
        return local._replace(
            hash=Counter(kv_hash.hash for kv_hash in comparable).most_common(1)[0][0]
        )


class _RecordBatch(NamedTuple):
    """A batch of records, with the checksum of their ``last`` revision. ``attached_leases`` has the
    leases of their keys, ``leases`` all leases, and ``users`` all users and roles."""

    items: list[KeyValuePair]
    last: int
    has_more: bool
    revision_crc: int
    attached_leases: list[pb.LeaseChange]
    leases: list[pb.LeaseChange]
    users: list[pb.SmallBucket]


def _read_record_batch(view: ReadView, after: int, until: int) -> _RecordBatch:
    items = _read_key_records(view, after, until)
    last = main_revision(items[-1][0]) if items else until
    first = next((item for item in items if main_revision(item[0]) == last), None)
    records = [decode_record(value) for _, value in view.items(Bucket.LEASE)]
    ttls = {lease_id: ttl for lease_id, ttl, _ in records}
    attached = _find_attached_leases(items).items()
    return _RecordBatch(
        items,
        last,
        last < until,
        compute_revision_crc(*first) if first else 0,
        [
            pb.LeaseChange(
                revision=revision,
                id=lease_id,
                ttl=ttls.get(LeaseID(lease_id), FALLBACK_TTL_SECONDS),
            )
            for lease_id, revision in attached
        ],
        [pb.LeaseChange(revision=last, id=lease_id, ttl=ttl) for lease_id, ttl in ttls.items()],
        _read_auth_buckets(view),
    )


def _read_revision_crc(store: StoreReader, revision: int) -> int:
    """Return the checksum of a revision, or 0 if nothing is left of it."""
    for key, _, record, _ in store.history(revision, revision):
        return compute_revision_crc(key, record)
    return 0


def _read_key_records(view: ReadView, after: int, until: int) -> list[KeyValuePair]:
    """Return records after a revision, up to ``until``: complete revisions only, and about
    `READ_BATCH_BYTES` bytes. Raises BackupError if the database has lost some of them."""
    records: list[KeyValuePair] = []
    size = 0
    previous: bytes = encode_rev_key(after)
    compacted = main_revision(view.get(Bucket.META, SCHEDULED_COMPACT_KEY) or b"")
    for chunk in view.chunks(
        Bucket.KEY, 1000, rev_lower_bound(after + 1), rev_lower_bound(until + 1)
    ):
        for rev, _ in chunk:
            if not is_valid_next_revision(previous, rev, compacted):
                raise BackupError(
                    f"the database lacks records before revision {main_revision(rev)}"
                )
            previous = rev
        records += chunk
        size += sum(len(record) for _, record in chunk)
        end = bisect_left(
            records, rev_lower_bound(main_revision(records[-1][0])), key=lambda item: item[0]
        )
        # The last revision may be incomplete. If it is the only one, keep reading.
        if size >= READ_BATCH_BYTES and end:
            return records[:end]
    if max(main_revision(previous), compacted, 1) < until:
        raise BackupError(f"the database lacks the records of revision {until}")
    return records


def _find_attached_leases(items: list[KeyValuePair]) -> dict[int, int]:
    """Return the leases attached to the keys, each with the first revision that uses it."""
    leases: dict[int, int] = {}
    for revision, record in items:
        if lease := decode_lease_id(record):
            leases.setdefault(lease, main_revision(revision))
    return leases


def _read_auth_buckets(view: ReadView) -> list[pb.SmallBucket]:
    """Return the buckets of users and roles."""
    buckets = []
    for name in _AUTH_BUCKETS:
        items = list(view.items(name))
        keys, values = [key for key, _ in items], [value for _, value in items]
        buckets.append(pb.SmallBucket(name=name, keys=keys, values=values))
    return buckets
