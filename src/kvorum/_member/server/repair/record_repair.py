"""Replaces corrupt records with copies from other members, while the member keeps running.

A read that finds a corrupt record raises `CorruptRecordError`, and reports it here. The reader then
waits for the repair without blocking the event loop, and reads the record again.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import Final, NamedTuple

from kvorum._common import errors
from kvorum._common.gocompat.json import parse_json
from kvorum._common.log import get_logger
from kvorum._member.backend import Bucket, CorruptDatabaseError, CorruptRecordError
from kvorum._member.backend.row_checksums import CHECKSUM_BYTES, append_checksums, checksum_matches
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.revision import REV_KEY_LEN, main_revision
from kvorum._member.mvcc.store import Store
from kvorum._member.server.repair.peer_client import (
    STATUS_NOT_KVORUM,
    PeerClient,
    make_json_response,
    parse_json_response,
)
from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse, text_response

RECORDS_PATH: Final = "/kvorum/records"
MAX_BATCH_RECORDS: Final = 1000
"""The number of records in one request."""
MAX_BATCH_BYTES: Final = 1 << 20
"""A response ends with the record that exceeds this size."""
MAX_CORRUPT_RECORDS: Final = 100_000
"""If more records than this are corrupt, the whole database is replaced."""
RETRY_SECONDS: Final = 0.25
READ_WAIT_SECONDS: Final = 5.0
"""How long a read waits for a repair while members that may have the record do not respond."""

lg = get_logger()


class PeerRecordsResponse(NamedTuple):
    """A member's response. ``absent`` are the revisions that it will never have. ``is_final`` is
    whether requesting the remaining records again is pointless."""

    member: str
    records: dict[bytes, bytes]
    absent: set[bytes]
    is_final: bool
    is_etcd: bool = False


class _RepairWaiter(NamedTuple):
    revisions: frozenset[bytes]
    deadline: float
    on_done: Callable[[bool], None]
    blocks_apply: bool


def _is_valid_revision_key(rev: bytes) -> bool:
    return len(rev) - REV_KEY_LEN in (0, 1)  # a tombstone has one more byte


async def fetch_peer_records(
    peers: PeerClient, name: str, urls: Iterable[str], batch: list[bytes]
) -> PeerRecordsResponse:
    """Request up to `MAX_BATCH_RECORDS` records from the member with this name and these peer
    URLs."""
    response = await peers.request(
        urls, RECORDS_PATH, [rev.hex() for rev in batch], max_body=1 << 31
    )
    try:
        fields = parse_json_response(response)
        stored = {bytes.fromhex(rev): b64decode(data) for rev, data in fields["records"].items()}
        absent = set(map(bytes.fromhex, fields["absent"]))
        is_final = not fields["behind"]
    except (ValueError, TypeError, KeyError, AttributeError):
        # A 404 only shows that the member runs etcd, not that the revision does not exist.
        is_etcd = response is not None and response.status == STATUS_NOT_KVORUM
        return PeerRecordsResponse(name, {}, set(), is_final=is_etcd, is_etcd=is_etcd)
    records = {
        rev: stored[rev][:-CHECKSUM_BYTES]
        for rev in batch
        if checksum_matches(rev, stored.get(rev, b""))
    }
    return PeerRecordsResponse(name, records, absent, is_final)


class RecordRepairer:
    """Repairs the records of a store. ``on_repaired`` is called with a revision and the name of the
    member that had a copy."""

    def __init__(
        self,
        store: Store,
        cluster: RaftCluster,
        peers: PeerClient,
        on_repaired: Callable[[int, str], None],
    ) -> None:
        self.repaired_count = 0
        self.corrupt_revisions: dict[bytes, None] = {}
        """The revisions that wait for a repair, in the order in which they are requested."""
        self._store = store
        self._backend = store.backend
        self._cluster = cluster
        self._peers = peers
        self._on_repaired = on_repaired
        self._loop = asyncio.get_running_loop()
        self._waiters: list[_RepairWaiter] = []
        self._wakeup = asyncio.Event()
        self._is_failing = False

    def queue_repair(self, revisions: Iterable[bytes]) -> bool:
        """Queue those of these records that are corrupt for repair. Return whether any were not
        queued yet."""
        new = [
            rev
            for rev in revisions
            if rev not in self.corrupt_revisions and self._backend.is_record_corrupt(rev)
        ]
        if new:
            # New records come first, because a reader is probably waiting for them.
            self.corrupt_revisions = dict.fromkeys(new) | self.corrupt_revisions
            self._wakeup.set()
        return bool(new)

    def call_when_repaired(
        self,
        error: CorruptRecordError,
        on_done: Callable[[bool], None],
        *,
        blocks_apply: bool = False,
    ) -> None:
        """Call ``on_done`` in a later iteration of the event loop: with true once the records can
        be read, or with false if no member has sent them within `READ_WAIT_SECONDS`.
        ``blocks_apply`` is whether a committed entry needs them."""
        self.queue_repair(error.revisions)
        deadline = self._loop.time() + READ_WAIT_SECONDS
        self._waiters.append(
            _RepairWaiter(frozenset(error.revisions), deadline, on_done, blocks_apply)
        )
        self._wakeup.set()

    async def wait_for_repair(self, error: CorruptRecordError) -> None:
        """Like `call_when_repaired`, for coroutines. Raises errors.CorruptRecord."""
        result: asyncio.Future[bool] = self._loop.create_future()
        self.call_when_repaired(error, lambda ok: None if result.done() else result.set_result(ok))
        if not await result:
            raise errors.CorruptRecord from error

    async def run(self) -> None:
        """Repair records until canceled. Raises CorruptDatabaseError if the database must be
        replaced."""
        while True:
            await self._wakeup.wait()
            self._wakeup.clear()
            lost = await self._repair_batch()
            self._notify_waiters(lost)
            if self.corrupt_revisions and self._is_failing:
                # Nobody will send lost records, but a compaction may delete them.
                is_lost = len(lost) == len(self.corrupt_revisions)
                with suppress(TimeoutError):
                    async with asyncio.timeout(READ_WAIT_SECONDS if is_lost else RETRY_SECONDS):
                        await self._wakeup.wait()
            if self.corrupt_revisions:
                self._wakeup.set()

    async def _repair_batch(self) -> set[bytes]:
        """Request some records from all other members. Return those that no member has."""
        if len(self.corrupt_revisions) > MAX_CORRUPT_RECORDS:
            raise self._make_corruption_error(
                f"more than {MAX_CORRUPT_RECORDS} records are damaged"
            )
        batch = list(islice(self.corrupt_revisions, MAX_BATCH_RECORDS))
        # Otherwise, the others would reject the whole batch, or seem to be behind forever.
        if self._cluster.remote_members() and not all(map(self._is_plausible_revision, batch)):
            raise self._make_corruption_error("the revision of a record is damaged")
        responses = await self._fetch_from_peers(batch)
        # A compaction, or a database from the leader, also removes corrupt records.
        missing = [rev for rev in batch if self._backend.is_record_corrupt(rev)]
        for rev in batch:
            del self.corrupt_revisions[rev]
        self.corrupt_revisions |= dict.fromkeys(missing)
        self._is_failing = bool(batch) and len(missing) == len(batch)
        if not self._is_failing:
            return set()
        is_lost = all(response.is_final for response in responses)
        absent = {rev for response in responses for rev in response.absent}
        # An etcd member has the records, so clients should go there until this one is replaced.
        is_on_etcd = is_lost and any(response.is_etcd for response in responses)
        if is_on_etcd or self._must_replace_database(absent.intersection(missing), is_lost=is_lost):
            raise self._make_corruption_error(
                f"{CorruptRecordError(missing)}, and no other member sent a copy"
            )
        return set(missing) if is_lost else set()

    def _is_plausible_revision(self, rev: bytes) -> bool:
        """Whether this member can have written a record with this revision."""
        return _is_valid_revision_key(rev) and main_revision(rev) <= self._store.rev

    def _must_replace_database(self, absent: set[bytes], *, is_lost: bool) -> bool:
        """Whether to stop and replace the database, because single records cannot be repaired. A
        member that has no source for a database keeps serving its other keys if it can."""
        if any(waiter.blocks_apply for waiter in self._waiters):
            return bool(absent) or is_lost
        # The others have compacted the record, or its revision is corrupt. If this member is still
        # compacting, it may not need the record either.
        return bool(absent) and not self._store.compactions

    def _make_corruption_error(self, reason: str) -> CorruptDatabaseError:
        return CorruptDatabaseError(f"the database {self._backend.path} is damaged: {reason}")

    async def _fetch_from_peers(self, batch: list[bytes]) -> list[PeerRecordsResponse]:
        """Store the copies that other members send, and return their responses. Slow members are
        not waited for once any record has arrived."""
        others = self._cluster.remote_members() if batch else []
        requests = [
            asyncio.ensure_future(
                fetch_peer_records(
                    self._peers, member.name or f"{member.id:x}", member.peer_urls, batch
                )
            )
            for member in others
        ]
        responses: list[PeerRecordsResponse] = []
        try:
            while requests and not any(response.records for response in responses):
                await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
                responses += [request.result() for request in requests if request.done()]
                requests = [request for request in requests if not request.done()]
        finally:
            for request in requests:
                request.cancel()
        for response in responses:
            self._store_fetched_records(response)
        return responses

    def _store_fetched_records(self, response: PeerRecordsResponse) -> None:
        repaired = [rev for rev in response.records if self._backend.is_record_corrupt(rev)]
        for rev in repaired:
            self._backend.put(Bucket.KEY, rev, response.records[rev])
            self._on_repaired(main_revision(rev), response.member)
        if repaired:
            self.repaired_count += len(repaired)
            lg.warn(
                "replaced damaged records",
                count=len(repaired),
                revision=main_revision(repaired[0]),
                copied_from=response.member,
            )

    def _notify_waiters(self, lost: set[bytes]) -> None:
        now, waiters, self._waiters = self._loop.time(), self._waiters, []
        for waiter in waiters:
            if self.corrupt_revisions.keys().isdisjoint(waiter.revisions):
                self._loop.call_soon(waiter.on_done, True)
            elif now >= waiter.deadline or not lost.isdisjoint(waiter.revisions):
                self._loop.call_soon(waiter.on_done, False)
            else:
                self._waiters.append(waiter)

    def handle_request(self, request: HttpRequest) -> HttpResponse:
        """Send another member the intact records that it requests, with their checksums."""
        try:
            requested = list(map(bytes.fromhex, parse_json(request.body)[:MAX_BATCH_RECORDS]))
            if not all(map(_is_valid_revision_key, requested)):
                raise ValueError
        except (ValueError, TypeError, KeyError):
            return text_response(400, "not a list of revisions")
        intact, absent, is_behind, size = {}, [], False, 0
        for rev in requested:
            if size > MAX_BATCH_BYTES:
                break
            if main_revision(rev) > self._store.rev:
                is_behind = True
            elif (record := self._backend.get_revision_if_intact(rev)) is not None:
                intact[rev] = record
                size += len(record)
            elif not self._backend.is_record_corrupt(rev):
                absent.append(rev.hex())
        records = {
            rev.hex(): b64encode(stored).decode() for rev, stored in append_checksums(intact)
        }
        return make_json_response({"records": records, "absent": absent, "behind": is_behind})
