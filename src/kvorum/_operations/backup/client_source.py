"""Read changes through a client, from an etcd or Kvorum cluster: snapshots, and a watch on all
keys.

A watch does not report users and roles, so only full backups contain them. The TTL of a lease is
requested when a key with this lease is written.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from google.protobuf.message import Message

from kvorum._common.types import KeyValuePair, Revision
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.kv_codec import encode_tombstone
from kvorum._member.mvcc.offline_reader import read_compact_revision
from kvorum._member.mvcc.revision import (
    encode_rev_key,
    encode_tombstone_key,
    main_revision,
    rev_lower_bound,
)
from kvorum._member.snap.bolt_backend_reader import BoltView
from kvorum._operations.backup.compression_encryption import open_compressed_writer
from kvorum._operations.backup.errors import BackupError
from kvorum._operations.backup.increment_codec import (
    FALLBACK_TTL_SECONDS,
    ChangeBatch,
    compute_revision_crc,
)
from kvorum._operations.backup.source import (
    DivergedError,
    HistoryGapError,
    LastArchivedRevision,
    find_replaced_by_snapshot,
)
from kvorum._operations.backup.timelines import Timeline
from kvorum._wire.bolt.reader import BoltFile
from kvorum._wire.pb import backuppb as pb
from kvorum._wire.pb import etcdserverpb
from kvorum.client.aio import snapshot
from kvorum.client.aio.transport import Transport
from kvorum.client.aio.watch_stream import WatchStream
from kvorum.client.errors import Compacted, Error, Restored
from kvorum.client.operations.kv import SessionWithOptions
from kvorum.client.plan import Endpoint
from kvorum.client.rpc_methods import HASH_KV, RANGE, STATUS, TIME_TO_LIVE, RpcMethod

FLUSH_THRESHOLD_BYTES: Final = 8 << 20
"""Once this many bytes of changes are pending, they are backed up immediately instead of at the
next interval."""
MAX_PENDING_BYTES: Final = 64 << 20
"""Maximum bytes of pending changes in memory. When it is reached, reading pauses until changes are
taken."""
PROGRESS_TIMEOUT_SECONDS: Final = 10.0
"""Seconds to wait for the watch to make progress on changes that were already written."""
PROGRESS_INTERVAL_SECONDS: Final = 0.5
"""Seconds between two progress requests to the watch."""
LATE_EVENT_SECONDS: Final = 2.0
"""Seconds to wait for an event that may have been compacted."""
MAX_CACHED_LEASES: Final = 100_000
"""Number of leases to remember, so that their TTL is not requested again."""
_TTL_REQUEST_CONCURRENCY: Final = 16
_MS_PER_SECOND: Final = 1000
_ALL_KEYS: Final = (b"\0", b"\0")
"""All keys: in etcd, a range end of one zero byte means that the range has no end."""


class ClientBackupSource:
    """Reads a cluster through a client's connections. ``unix_time`` returns seconds since 1970."""

    def __init__(
        self,
        transport: Transport,
        view: SessionWithOptions,
        cluster: int,
        unix_time: Callable[[], float],
    ) -> None:
        self.cluster = cluster
        self.flush_needed = asyncio.Event()
        self._transport = transport
        self._view = view
        self._unix_time = unix_time
        self._watch: WatchStream | None = None
        self._read_task: asyncio.Task[None] | None = None
        self._response_received = asyncio.Event()
        self._has_capacity = asyncio.Event()
        self._seen_leases: set[int] = set()
        self._last_revision = self._revision_crc = 0
        self._watch_revision = 0
        """The newest revision that the watch has reported."""
        self._clear_pending_changes()

    @classmethod
    async def connect(
        cls, transport: Transport, view: SessionWithOptions, unix_time: Callable[[], float]
    ) -> ClientBackupSource:
        """Connect, and fetch the cluster's id. Raises the client's errors."""
        status = await transport.run(view.call(STATUS, etcdserverpb.StatusRequest()))
        return cls(transport, view, status.header.cluster_id, unix_time)

    def _clear_pending_changes(self) -> None:
        self._items: list[KeyValuePair] = []
        self._write_times: list[pb.Writing] = []
        self._new_leases: dict[int, int] = {}
        """Leases of the keys that were written, each with the revision."""
        self._pending_bytes = 0
        self.flush_needed.clear()
        self._has_capacity.set()

    async def _send_request(
        self, method: RpcMethod[Any], request: Message, endpoint: Endpoint | None = None
    ) -> Any:
        view = self._view
        try:
            return await self._transport.run(
                view.session.call(method, request, view.timeout, at=endpoint)
            )
        except Error as error:
            raise BackupError(f"the cluster does not respond: {error}") from None

    async def fetch_revision(self) -> int:
        """Return the newest revision."""
        # Every response has a revision in its header. This read is linearizable, so it returns the
        # newest one.
        request = etcdserverpb.RangeRequest(key=b"\0", limit=1, keys_only=True)
        return int((await self._send_request(RANGE, request)).header.revision)

    async def start_collecting(self, end: LastArchivedRevision | None) -> None:
        self.stop_collecting()
        current = await self.fetch_revision()
        self._last_revision = current if end is None else end.revision
        if self._last_revision > current:
            raise HistoryGapError(
                f"the backups reach revision {self._last_revision}, but the cluster is only at"
                f" {current}"
            )
        # The last revision is read again to check that the cluster still has the same history.
        # If nothing is left of it, its checksum is 0, as in `MemberBackupSource`.
        self._watch_revision, self._revision_crc = self._last_revision - 1, 0
        watch = WatchStream(self._transport, self._view, _ALL_KEYS, after=self._watch_revision)
        watch.on_response = self._on_watch_response
        self._watch = watch
        try:
            await watch.start()
        except Error as error:
            raise _translate_watch_error(error) from None
        self._read_task = asyncio.create_task(self._read_watch_loop(watch))
        await self._wait_for_revision(self._last_revision)
        # Early releases of etcd 3.5 report progress before they have sent the events.
        with suppress(TimeoutError):
            async with asyncio.timeout(LATE_EVENT_SECONDS):
                while self._watch_revision < self._last_revision > 1 and not self._read_task.done():
                    self._response_received.clear()
                    await self._response_received.wait()
        if end is not None and self._revision_crc != end.revision_crc:
            is_certain = self._revision_crc and end.revision_crc
            raise (DivergedError if is_certain else HistoryGapError)(
                f"revision {self._last_revision} in the cluster differs from the one in the backups"
            )

    def stop_collecting(self) -> None:
        if self._read_task is not None:
            self._read_task.cancel()
            self._read_task = None
        if self._watch is not None:
            self._watch.close()
            self._watch = None
        # The changes that were taken last may be lost. If so, the leases of their keys are needed
        # again.
        self._seen_leases.clear()
        self._clear_pending_changes()

    async def _read_watch_loop(self, watch: WatchStream) -> None:
        try:
            while True:
                await self._has_capacity.wait()
                await watch.read()
                self._response_received.set()
        finally:
            # If the watch has failed, `_wait_for_revision` has to wake up and report it.
            self._response_received.set()

    def _on_watch_response(self, response: etcdserverpb.WatchResponse) -> None:
        """Convert events to the records that a member stores in its database."""
        main = sub = 0
        # The newest revision of earlier responses: one response can have several events with the
        # same revision.
        newest = self._watch_revision
        for event in response.events:
            kv = event.kv
            if kv.mod_revision <= newest:
                continue  # repeated by a member that lags behind the previous one
            # A watch on all keys reports everything that a transaction wrote, in order. So the
            # sub-revisions can be counted.
            sub = sub + 1 if kv.mod_revision == main else 0
            if kv.mod_revision != main:
                main = kv.mod_revision
                self._record_revision_time(main)
            if event.type:
                item = encode_tombstone_key(main, sub), encode_tombstone(kv.key)
            else:
                item = encode_rev_key(main, sub), kv.SerializeToString(deterministic=True)
                if kv.lease not in self._seen_leases:
                    self._new_leases.setdefault(kv.lease, main)
            self._watch_revision = main
            if main > self._last_revision:
                self._items.append(item)
                self._pending_bytes += len(item[1])
            elif not sub:
                self._revision_crc = compute_revision_crc(*item)
        if self._pending_bytes >= FLUSH_THRESHOLD_BYTES:
            self.flush_needed.set()
        if self._pending_bytes >= MAX_PENDING_BYTES:
            self._has_capacity.clear()

    def _record_revision_time(self, revision: int) -> None:
        now = int(self._unix_time() * 1000)
        if not self._write_times or now >= self._write_times[-1].time + _MS_PER_SECOND:
            self._write_times.append(pb.Writing(revision=revision, time=now))

    async def find_diverged(self, timelines: list[Timeline]) -> set[str]:
        """Only the revisions are compared, because a watch reads one of them at a time."""
        revision = await self.fetch_revision()
        ahead = {timeline.name for timeline in timelines if timeline.last_revision > revision}
        return ahead | find_replaced_by_snapshot(timelines, revision)

    async def take_changes(self) -> ChangeBatch:
        is_complete = await self._wait_for_revision(await self.fetch_revision())
        items, write_times, new_leases = self._items, self._write_times, self._new_leases
        after = self._last_revision
        self._clear_pending_changes()
        if items:
            self._last_revision = main_revision(items[-1][0])
            first = bisect_left(
                items, rev_lower_bound(self._last_revision), key=lambda item: item[0]
            )
            self._revision_crc = compute_revision_crc(*items[first])
        # `start_collecting` has read the last revision again, and has recorded its time again, too.
        write_times = [write for write in write_times if write.revision > after]
        leases = await self._fetch_lease_ttls(new_leases)
        return ChangeBatch(
            after,
            self._last_revision,
            self._revision_crc,
            [items],
            write_times,
            leases,
            has_more=not is_complete,
        )

    async def _wait_for_revision(self, revision: int) -> bool:
        """Wait until the watch has reported everything up to a revision, and return whether it has.
        Return early if many changes are pending: they have to be taken first, because the watch may
        be paused until then (`MAX_PENDING_BYTES`)."""
        watch, read_task = self._watch, self._read_task
        assert watch is not None, "start_collecting was not called"
        assert read_task is not None, "start_collecting was not called"
        try:
            async with asyncio.timeout(PROGRESS_TIMEOUT_SECONDS) as timeout:
                while watch.received_revision < revision and not (
                    self.flush_needed.is_set() or read_task.done()
                ):
                    previous = watch.received_revision
                    self._response_received.clear()
                    await watch.request_progress()
                    # etcd does not respond to progress requests while a watch is catching up.
                    with suppress(TimeoutError):
                        # Before Python 3.12, `wait_for` can swallow the outer
                        # cancellation.
                        async with asyncio.timeout(PROGRESS_INTERVAL_SECONDS):
                            await self._response_received.wait()
                    if watch.received_revision > previous:
                        timeout.reschedule(
                            asyncio.get_running_loop().time() + PROGRESS_TIMEOUT_SECONDS
                        )
        except TimeoutError:
            raise BackupError("the cluster does not report its changes") from None
        if read_task.done():
            raise _translate_watch_error(read_task.exception())
        return watch.received_revision >= revision

    async def _fetch_lease_ttls(self, new_leases: dict[int, int]) -> list[pb.LeaseChange]:
        """Fetch the TTLs of leases: without its lease, a key would never expire."""
        new_leases.pop(0, None)
        semaphore = asyncio.Semaphore(_TTL_REQUEST_CONCURRENCY)

        async def fetch_ttl(lease_id: int, revision: int) -> pb.LeaseChange:
            async with semaphore:
                request = etcdserverpb.LeaseTimeToLiveRequest(ID=lease_id)
                ttl = (await self._send_request(TIME_TO_LIVE, request)).grantedTTL
            return pb.LeaseChange(revision=revision, id=lease_id, ttl=ttl or FALLBACK_TTL_SECONDS)

        if len(self._seen_leases) > MAX_CACHED_LEASES:
            self._seen_leases.clear()
        self._seen_leases |= new_leases.keys()
        return list(await asyncio.gather(*(fetch_ttl(*item) for item in new_leases.items())))

    async def save_full_backup(self, target: Path) -> int:
        uncompressed = target.with_name(f"{target.name}.plain")
        try:
            last = await snapshot.save_snapshot(
                self._transport, self._view, uncompressed, patient=True
            )
            return await asyncio.to_thread(_compress_snapshot, uncompressed, target, last)
        except Error as error:
            raise BackupError(f"the cluster did not send a snapshot: {error}") from None
        finally:
            uncompressed.unlink(missing_ok=True)

    async def fetch_majority_hash(self, revision: int) -> KeyValueHash:
        request = etcdserverpb.HashKVRequest(revision=revision)
        endpoints = self._view.session.endpoints
        responses = await asyncio.gather(
            *(self._send_request(HASH_KV, request, endpoint=endpoint) for endpoint in endpoints),
            return_exceptions=True,
        )
        # A hash leaves out compacted revisions, and members compact at different times. So hashes
        # are comparable only if their compacted revisions are equal.
        counts = Counter(
            (response.hash, response.compact_revision, revision or response.header.revision)
            for response in responses
            if not isinstance(response, BaseException)
        )
        if not counts:
            raise BackupError(f"no member returned a hash for revision {revision}: {responses[0]}")
        (value, compact_rev, hashed_rev), _ = counts.most_common(1)[0]
        return KeyValueHash(value, Revision(compact_rev), Revision(hashed_rev))


def _translate_watch_error(error: BaseException | None) -> Exception:
    """Return the backup error that corresponds to a failed watch."""
    if isinstance(error, Restored):
        return HistoryGapError(str(error))
    if isinstance(error, Compacted):
        return HistoryGapError(
            f"revisions up to {error.revision} were compacted before they were backed up"
        )
    return BackupError(f"cannot watch the cluster: {error}")


def _compress_snapshot(uncompressed: Path, target: Path, last: int) -> int:
    """Compress a backup whose newest record has the revision ``last``. Return the revision up to
    which the backup is complete."""
    with BoltFile(uncompressed) as file:
        # The newest revisions may have been deletions that were compacted.
        revision = max(1, last, read_compact_revision(BoltView(file)))
    with open_compressed_writer(target) as writer, uncompressed.open("rb") as source:
        while chunk := source.read(1 << 20):
            writer.write(chunk)
    return revision
