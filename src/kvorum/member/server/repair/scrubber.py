"""Reads the whole database regularly, to find damage before a client does.

A scrub has two parts. First it checks this member's files against each other: the checksums of all
rows, the totals of the tables, and the index against the records. Then it compares a hash of all
records with the other members. That is etcd's HashKV, so etcd members take part, too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Hashable
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from threading import Event
from typing import Final

from kvorum.common import errors
from kvorum.common.helpers import run
from kvorum.common.log import get_logger
from kvorum.common.process import has_interpreter
from kvorum.common.types import MemberID
from kvorum.member.backend import CorruptError, CorruptRecord, ViewLostError
from kvorum.member.backend.check import CRASH_CODES, EXIT_DAMAGED, EXIT_WRONG_CHECKSUM
from kvorum.member.backend.errors import WRONG_CHECKSUM
from kvorum.member.membership import RaftCluster
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.member.mvcc.index import Mismatch
from kvorum.member.mvcc.integrity import check_store, damaged_records
from kvorum.member.mvcc.store import Store
from kvorum.member.server.cluster.peer_hashes import PeerHash, PeerHashes
from kvorum.member.server.consensus.awaited import RequestFailed, until_fresh
from kvorum.member.server.consensus.reads import LinearizableReads
from kvorum.member.server.repair.majority import Outcome, Verdict, judge
from kvorum.member.server.repair.manifest import Manifest
from kvorum.member.server.repair.peer_requests import PeerClient
from kvorum.member.server.repair.records import RecordRepairer

START_DELAY_SECONDS: Final = 60.0
"""A scrub that is overdue waits this long after a start, when the member has other work."""
RETRY_SECONDS: Final = 30.0
"""The pause after a scrub that found differences, or had no result. It doubles while there is no
result, which may never end: most members may run etcd 3.5, or no member may have some record."""
REST_FACTOR: Final = 10
"""An extra scrub starts no sooner than this many times the duration of the last one after it."""
STALL_SECONDS: Final = 300.0
"""The scrubbing process is killed if it makes no progress for this long."""
HASH_TIMEOUT_SECONDS: Final = 10.0
HASH_BYTES_PER_SECOND: Final = 2 << 20
"""The timeout for another member's hash grows with the size of the database at this rate."""
HASH_ATTEMPTS: Final = 3
"""Hashes may differ if a compaction comes between them, so they are computed again."""
CONFIRM_SECONDS: Final = 1.0
_SUBPROCESS: Final = "kvorum.member.server.repair.scrub_subprocess"
_READ_BARRIER: Final = "/downgrade/enabled"
"""The only path on etcd's peer port that waits until the member is up to date."""

lg = get_logger()


@dataclass(eq=False, repr=False, kw_only=True)
class Scrubber:
    """Scrubs every ``interval`` seconds, also across restarts. ``on_verdict`` receives the result
    of each comparison. ``copies`` is `Comparison.copies`, and ``is_undisputed`` returns whether the
    `Comparison` knows of no difference."""

    store: Store
    cluster: RaftCluster
    records: RecordRepairer
    manifest: Manifest
    peers: PeerClient
    reads: LinearizableReads
    copies: Collection[MemberID]
    is_undisputed: Callable[[], bool]
    interval: float
    unix_time: Callable[[], float]
    on_verdict: Callable[[Verdict], None]

    def __post_init__(self) -> None:
        self._requested = asyncio.Event()
        self._retry_seconds = RETRY_SECONDS

    def request(self) -> None:
        """Scrub soon, because there is a sign of damage."""
        self._requested.set()

    async def run(self) -> None:
        """Scrub until canceled. Raises CorruptError if the database or the index is damaged."""
        loop = asyncio.get_running_loop()
        delay = max(self._seconds_until_due(), min(self.interval, START_DELAY_SECONDS))
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(delay):
                    await self._requested.wait()
            is_urgent = self._requested.is_set()
            self._requested.clear()
            started = loop.time()
            try:
                is_done = await self.scrub(is_urgent=is_urgent)
            except (errors.EtcdError, RequestFailed, ViewLostError, OSError) as error:
                lg.warn("could not finish the scrub", error=str(error) or repr(error))
                self._retry_seconds *= 2
                is_done = False
            took = loop.time() - started
            if is_done:
                lg.info("finished the scrub", took=timedelta(seconds=took))
            rest = min(self.interval, REST_FACTOR * took)
            await asyncio.sleep(rest)
            delay = (
                self._seconds_until_due() if is_done else min(self.interval, self._retry_seconds)
            )

    def _seconds_until_due(self) -> float:
        age = self.unix_time() - self.manifest.facts.last_scrub
        # The members of a cluster often start together, but should not scrub at the same time.
        interval = self.interval * (1 - self.cluster.local % 100 / 1000)
        return max(0.0, interval - age) if age >= 0 else 0.0

    async def scrub(self, *, is_urgent: bool = False) -> bool:
        """Scrub once. Return whether that was complete, and showed no differences."""
        while damaged := await self._check_files(is_urgent):
            await self.records.until_repaired(CorruptRecord(damaged))
            await self.store.backend.commit()
        verdict = await self._confirmed_verdict()
        self.on_verdict(verdict)
        is_unknown = verdict.outcome is Outcome.UNKNOWN
        if not is_unknown:
            ids = sorted(verdict.differing) if verdict.outcome is Outcome.DISPUTED else None
            await asyncio.to_thread(lambda: self.manifest.update(disputed_with=ids))
        self._retry_seconds = 2 * self._retry_seconds if is_unknown else RETRY_SECONDS
        if verdict.outcome is not Outcome.AGREED or verdict.differing:
            return False
        now = self.unix_time()
        is_confirmed = verdict.is_unanimous and self.is_undisputed()
        is_copy = self.manifest.facts.is_copy and not is_confirmed
        await asyncio.to_thread(lambda: self.manifest.update(last_scrub=now, is_copy=is_copy))
        return True

    # This member's files

    async def _check_files(self, is_urgent: bool) -> list[bytes]:
        """Return the revisions of damaged records. Raises CorruptError for other damage."""
        backend = self.store.backend
        database = backend.database
        if has_interpreter():
            damaged, damage = await self._check_in_subprocess(is_urgent)
        else:
            damaged, damage = await self._check_in_this_process()
        if backend.database is not database:
            raise ViewLostError("the database was replaced during the scrub")
        if damage:
            raise CorruptError(f"the database {backend.path} or its index is damaged: {damage}")
        return damaged

    async def _check_in_subprocess(self, is_urgent: bool) -> tuple[list[bytes], str]:
        backend, canceled = self.store.backend, Event()
        arguments = (str(backend.path), "urgent" if is_urgent else "routine")
        try:
            done = await asyncio.to_thread(
                run, _SUBPROCESS, *arguments, stopping=canceled.is_set, patience=STALL_SECONDS
            )
        finally:
            canceled.set()
            backend.forget_dead_readers()
            backend.derived.forget_dead_readers()
        if done.code in CRASH_CODES:
            return [], "it has a page that cannot be read"
        if done.code == EXIT_DAMAGED:
            return [], done.reason
        if done.code == EXIT_WRONG_CHECKSUM:
            raise backend.derived.damaged(WRONG_CHECKSUM)
        if done.code:
            raise OSError(done.reason or f"the process ended with exit code {done.code}")
        return [bytes.fromhex(rev.decode()) for rev in done.output.split()], ""

    async def _check_in_this_process(self) -> tuple[list[bytes], str]:
        damaged: list[bytes] = []
        try:
            for revisions in damaged_records(self.store.backend):
                damaged += revisions
                await asyncio.sleep(0)
            for _ in check_store(self.store):
                await asyncio.sleep(0)
        except Mismatch as error:
            return [], str(error)
        return damaged, ""

    # The other members

    async def _confirmed_verdict(self) -> Verdict:
        """Compare the hashes. A difference only counts if it is found twice."""
        last = Verdict(Outcome.UNKNOWN)
        for _ in range(HASH_ATTEMPTS):
            verdict = await self._compare_hashes()
            if verdict.differing & last.differing or (
                verdict.outcome is Outcome.AGREED and not verdict.differing
            ):
                return verdict
            if verdict.differing:
                last = verdict
                await asyncio.sleep(CONFIRM_SECONDS)
        return Verdict(Outcome.UNKNOWN)

    async def _compare_hashes(self) -> Verdict:
        local, others = self.cluster.local, self.cluster.others()
        values: dict[MemberID, Hashable] = {}
        if others:
            is_empty = not self.store.index.next_keys(b"", 1)
            own, _ = await self.store.hash_kv()
            timeout = HASH_TIMEOUT_SECONDS + self.store.backend.size() / HASH_BYTES_PER_SECOND
            hashes = PeerHashes(self.cluster, self.peers.http, timeout)
            # At the revision of a compaction, members would return the hash that they stored then.
            revision = 0 if own.rev == own.compact_rev else own.rev
            found = await asyncio.gather(
                *(self._hash_of(one.id, hashes, revision) for one in others)
            )
            await until_fresh(self.reads)
            values = {one.member: self._comparable(own, one) for one in found if one is not None}
            # Without live keys, etcd also hashes the records that it has yet to compact.
            if is_empty and own.compact_rev > 0:
                values = {id: one for id, one in values.items() if _is_certain(one, own.hash)}
            values[local] = own.hash

        def equal(one: MemberID, other: MemberID) -> bool | None:
            pair = values.get(one), values.get(other)
            return None if None in pair else pair[0] == pair[1]

        return judge(local, self.cluster.members, self.cluster.voters(), equal, copies=self.copies)

    async def _hash_of(self, id: MemberID, hashes: PeerHashes, revision: int) -> PeerHash | None:
        """Return a member's hash. It only has the error FutureRev if the member has applied all
        entries that led to that revision here."""
        member = self.cluster.members.get(id)
        if member is None:
            return None
        barrier = await self.peers.request(
            member.peer_urls, _READ_BARRIER, timeout=HASH_TIMEOUT_SECONDS
        )
        if barrier is None or barrier.status != 200:
            return None
        return await hashes.ask_member(member, revision)

    def _comparable(self, own: KeyValueHash, theirs: PeerHash) -> Hashable:
        """Return a value that is equal for members with the same data, or None if it is unknown.
        This member must be up to date."""
        if isinstance(theirs.error, errors.FutureRev):
            return "behind", theirs.member
        if theirs.hash is None or (theirs.hash.compact_rev, theirs.hash.rev) != own[1:]:
            return None
        return ("ahead", theirs.hash.hash) if theirs.revision > self.store.rev else theirs.hash.hash


def _is_certain(theirs: Hashable, own: int) -> bool:
    """Whether a value from `Scrubber._comparable` shows more than a different hash."""
    return theirs == own or not isinstance(theirs, int)
