"""Reads the whole database regularly, to find corruption before a client does.

A scrub has two parts. First it checks this member's files against each other: the checksums of all
rows, the totals of the tables, and the index against the records. Then it compares a hash of all
records with the other members. That is etcd's HashKV, so etcd members take part, too.

The first part runs in another process, while this one writes to the files. So what it finds is only
a reason to look again. The member repeats the check with its own view of the files, or on the
closed files if a page could crash it.

Each member scrubs once a day, and sooner after any sign of damage. A routine scrub takes a fifth of
the disk's time, so it needs minutes for several gigabytes. ``kvorumctl doctor`` warns if three
scrubs in a row have failed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from kvorum._common import errors
from kvorum._common.backoff import Backoff
from kvorum._common.interpreter import can_spawn_python
from kvorum._common.log import get_logger
from kvorum._common.thread_pool import run_in_thread_to_completion
from kvorum._common.types import MemberID
from kvorum._common.worker_processes import Worker
from kvorum._member.backend import CorruptDatabaseError, CorruptRecordError, ViewClosedError
from kvorum._member.backend.database import Database
from kvorum._member.backend.errors import BadPageError
from kvorum._member.backend.integrity_check import blame_crash_on_file
from kvorum._member.membership import RaftCluster
from kvorum._member.mvcc.hash import KeyValueHash
from kvorum._member.mvcc.index.layered_index import IndexMismatchError
from kvorum._member.mvcc.integrity_checks import check_store_integrity, iter_corrupt_revisions
from kvorum._member.mvcc.store import Store
from kvorum._member.server.cluster.peer_hashes import PeerHashClient, PeerHashResult
from kvorum._member.server.consensus.awaitable_requests import (
    RequestFailedError,
    wait_for_read_index,
)
from kvorum._member.server.consensus.linearizable_reads import LinearizableReadQueue
from kvorum._member.server.errors import UnverifiedDatabaseError
from kvorum._member.server.repair.compare.divergence import DivergenceMonitor
from kvorum._member.server.repair.compare.majority_vote import (
    ComparisonOutcome,
    ComparisonResult,
    compare_with_majority,
)
from kvorum._member.server.repair.datadir_manifest import DataDirManifest
from kvorum._member.server.repair.peer_client import PeerClient
from kvorum._member.server.repair.record_repair import RecordRepairer

START_DELAY_SECONDS: Final = 60.0
"""A scrub that is overdue waits this long after a start, when the member has other work."""
RETRY_SECONDS: Final = 30.0
"""The retry delay after a scrub that found differences, or had no result. It doubles while there is
no result, which may be permanent: most members may run etcd 3.5, or no member may have some record.
"""
COOLDOWN_FACTOR: Final = 10
"""The minimum delay between scrubs, as a multiple of the duration of the last scrub."""
STALL_TIMEOUT_SECONDS: Final = 300.0
"""The scrubbing process is killed if it makes no progress for this long."""
HASH_TIMEOUT_SECONDS: Final = 10.0
HASH_BYTES_PER_SECOND: Final = 2 << 20
"""The timeout for another member's hash grows with the size of the database at this rate."""
HASH_ATTEMPTS: Final = 3
"""Hashes may differ if a compaction comes between them, so they are computed again."""
CONFIRM_DELAY_SECONDS: Final = 1.0

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class Scrubber:
    """Scrubs every ``interval`` seconds, also across restarts, and soon after ``requested`` is set.
    ``divergence`` receives the result of each comparison."""

    store: Store
    cluster: RaftCluster
    record_repairer: RecordRepairer
    manifest: DataDirManifest
    peers: PeerClient
    reads: LinearizableReadQueue
    divergence: DivergenceMonitor
    requested: asyncio.Event
    interval: float
    unix_time: Callable[[], float]

    def __post_init__(self) -> None:
        self._backoff = Backoff(RETRY_SECONDS, self.interval)
        self.consecutive_failures = 0
        """How many scrubs in a row have ended with an error."""

    async def run(self) -> None:
        """Scrub until canceled. Raises CorruptDatabaseError if the database or the index is
        corrupt."""
        loop = asyncio.get_running_loop()
        delay = max(self._seconds_until_due(), min(self.interval, START_DELAY_SECONDS))
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self.requested.wait()
            is_urgent = self.requested.is_set()
            self.requested.clear()
            started_at = loop.time()
            try:
                is_done = await self.scrub(is_urgent=is_urgent)
                self.consecutive_failures = 0
            except (
                errors.EtcdError,
                RequestFailedError,
                ViewClosedError,
                OSError,
                ImportError,
            ) as error:
                lg.warn("could not finish the scrub", error=str(error) or repr(error))
                self.consecutive_failures += 1
                is_done = False
            elapsed = loop.time() - started_at
            if is_done:
                lg.info("finished the scrub", took=timedelta(seconds=elapsed))
            cooldown = min(self.interval, COOLDOWN_FACTOR * elapsed)
            await asyncio.sleep(cooldown)
            delay = self._seconds_until_due() if is_done else self._backoff.next_delay()

    def _seconds_until_due(self) -> float:
        age = self.unix_time() - self.manifest.data.last_scrub
        # The members of a cluster often start together, but should not scrub at the same time.
        interval = self.interval * (1 - self.cluster.local % 100 / 1000)
        return max(0.0, interval - age) if age >= 0 else 0.0

    async def scrub(self, *, is_urgent: bool = False) -> bool:
        """Scrub once. Return whether that was complete, and showed no differences."""
        result = await self._repair_and_compare(is_urgent)
        await self.divergence.on_scrub_result(result)
        if result.outcome is not ComparisonOutcome.UNKNOWN:
            self._backoff.reset()
        if result.outcome is not ComparisonOutcome.AGREED or result.differing:
            return False
        now = self.unix_time()
        is_confirmed = result.is_unanimous and self.divergence.is_undisputed
        is_copy = self.manifest.data.is_copy and not is_confirmed
        await run_in_thread_to_completion(self.manifest.update, last_scrub=now, is_copy=is_copy)
        return True

    async def _repair_and_compare(self, is_urgent: bool) -> ComparisonResult:
        while True:
            corrupt_revisions = await self._check_files(is_urgent)
            if not corrupt_revisions:
                try:
                    return await self._compare_and_confirm()
                except CorruptRecordError as error:
                    # The check finds all new damage at once. The hash would start over each time.
                    corrupt_revisions, is_urgent = list(error.revisions), True
            await self.record_repairer.wait_for_repair(CorruptRecordError(corrupt_revisions))
            await self.store.backend.commit()

    # This member's files

    async def _check_files(self, is_urgent: bool) -> list[bytes]:
        """Return the revisions of corrupt records. Raises `CorruptDatabaseError` for any other
        corruption that a second look confirms."""
        # Not needed at startup.
        from kvorum._member.server.repair.compare.scrub_subprocess import FINDINGS

        if not can_spawn_python():
            with suppress(IndexMismatchError):
                return await self._check_in_this_process()
        else:
            try:
                with suppress(BadPageError):
                    return await self._check_in_subprocess(is_urgent)
                return await self._check_in_subprocess(is_urgent=True)
            except BadPageError as error:
                raise UnverifiedDatabaseError(self._describe_damage(error)) from error
            except FINDINGS as error:
                lg.warn("checking what the scrub has found", finding=str(error))
        try:
            return await self._check_in_this_process()
        except IndexMismatchError as error:
            raise CorruptDatabaseError(self._describe_damage(error)) from error

    def _describe_damage(self, reason: object) -> str:
        return f"the database {self.store.backend.path} or its index is damaged: {reason}"

    async def _check_in_subprocess(self, is_urgent: bool) -> list[bytes]:
        from kvorum._member.server.repair.compare.scrub_subprocess import FINDINGS, scrub_database

        backend, database = self.store.backend, self.store.backend.database
        worker = Worker(raises=FINDINGS, stall_timeout=STALL_TIMEOUT_SECONDS)
        try:
            with blame_crash_on_file():
                corrupt = await worker.call_and_close(
                    scrub_database, backend.path, is_urgent=is_urgent
                )
        except FINDINGS:
            self._check_not_replaced(database)
            raise
        finally:
            backend.clear_stale_readers()
            backend.index_file.clear_stale_readers()
        self._check_not_replaced(database)
        return corrupt

    async def _check_in_this_process(self) -> list[bytes]:
        database, corrupt_revisions = self.store.backend.database, []
        for revisions in iter_corrupt_revisions(self.store.backend):
            corrupt_revisions += revisions
            await asyncio.sleep(0)
            self._check_not_replaced(database)
        for _ in check_store_integrity(self.store):
            await asyncio.sleep(0)
            self._check_not_replaced(database)
        return corrupt_revisions

    def _check_not_replaced(self, database: Database) -> None:
        if self.store.backend.database is not database:
            raise ViewClosedError("the database was replaced during the scrub")

    # The other members

    async def _compare_and_confirm(self) -> ComparisonResult:
        """Compare the hashes. A difference only counts if it is found twice."""
        previous = ComparisonResult(ComparisonOutcome.UNKNOWN)
        for _ in range(HASH_ATTEMPTS):
            result = await self._compare_hashes()
            if result.differing & previous.differing or (
                result.outcome is ComparisonOutcome.AGREED and not result.differing
            ):
                return result
            if result.differing:
                previous = result
                await asyncio.sleep(CONFIRM_DELAY_SECONDS)
        return ComparisonResult(ComparisonOutcome.UNKNOWN)

    async def _compare_hashes(self) -> ComparisonResult:
        local, others = self.cluster.local, self.cluster.remote_members()
        values: dict[MemberID, Hashable] = {}
        if others:
            is_empty = not await self.store.has_keys_at(self.store.rev)
            local_hash, peer_hashes = await self._collect_hashes([member.id for member in others])
            await wait_for_read_index(self.reads)
            values = {
                peer_hash.member: self._make_comparison_key(local_hash, peer_hash)
                for peer_hash in peer_hashes
                if peer_hash is not None
            }
            # Without live keys, etcd also hashes the records that it has yet to compact.
            if is_empty and local_hash.compact_rev > 0:
                values = {
                    id: value
                    for id, value in values.items()
                    if _is_conclusive(value, local_hash.hash)
                }
            values[local] = local_hash.hash

        def are_equal(first: MemberID, second: MemberID) -> bool | None:
            pair = values.get(first), values.get(second)
            return None if None in pair else pair[0] == pair[1]

        return compare_with_majority(
            local,
            self.cluster.members,
            self.cluster.voters(),
            are_equal,
            cloned_members=self.divergence.comparator.cloned_members,
        )

    async def _collect_hashes(
        self, others: list[MemberID]
    ) -> tuple[KeyValueHash, list[PeerHashResult | None]]:
        """Start all hashes at once. Each can take minutes, and they are only comparable if no
        compaction comes between their starts."""
        store = self.store
        timeout = HASH_TIMEOUT_SECONDS + store.backend.size() / HASH_BYTES_PER_SECOND
        hashes = PeerHashClient(self.cluster, self.peers.http, timeout, background=True)
        # At the revision of a compaction, members would return the hash that they stored then.
        revision = 0 if store.rev == store.compact_rev else store.rev
        fetches = asyncio.gather(*(self._fetch_peer_hash(id, hashes, revision) for id in others))
        try:
            local_hash, _ = await store.hash_kv(repair=False, background=True)
        except BaseException:
            fetches.cancel()
            await asyncio.gather(fetches, return_exceptions=True)
            raise
        return local_hash, await fetches

    async def _fetch_peer_hash(
        self, id: MemberID, hashes: PeerHashClient, revision: int
    ) -> PeerHashResult | None:
        """Return a member's hash. It only has the error FutureRev if the member has applied all
        entries that led to that revision here."""
        member = self.cluster.members.get(id)
        if member is None:
            return None
        if not await self.peers.is_up_to_date(member.peer_urls, HASH_TIMEOUT_SECONDS):
            return None
        return await hashes.fetch_from_member(member, revision)

    def _make_comparison_key(self, local_hash: KeyValueHash, peer_hash: PeerHashResult) -> Hashable:
        """Return a value that is equal for members with the same data, or None if it is unknown.
        This member must be up to date."""
        if isinstance(peer_hash.error, errors.FutureRev):
            return "behind", peer_hash.member
        if (
            peer_hash.hash is None
            or (peer_hash.hash.compact_rev, peer_hash.hash.rev) != local_hash[1:]
        ):
            return None
        return (
            ("ahead", peer_hash.hash.hash)
            if peer_hash.revision > self.store.rev
            else peer_hash.hash.hash
        )


def _is_conclusive(peer_key: Hashable, local_hash: int) -> bool:
    """Whether a comparison key is a matching hash or a revision mismatch, rather than only a
    different hash."""
    return peer_key == local_hash or not isinstance(peer_key, int)
