"""Read changes from a Kvorum member: its database, and what its server reports."""

from __future__ import annotations

import asyncio
import hashlib
from bisect import bisect_left
from collections import Counter
from pathlib import Path
from typing import Any, Final, NamedTuple

from kvorum.common.errors import EtcdError
from kvorum.common.pb import backuppb as pb
from kvorum.common.types import Item, LeaseID
from kvorum.member.backend import Bucket, ReadView
from kvorum.member.ipc.observed import REFUSED, LeaseNews, Observed
from kvorum.member.lease.records import decode_record
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.member.mvcc.kv import lease_of
from kvorum.member.mvcc.reading import StoreReader
from kvorum.member.mvcc.revision import SCHEDULED, before, follows, main_of, rev_key
from kvorum.member.snap.bolt_export import BoltExport
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.increment import UNKNOWN_TTL, Taken, checksum
from kvorum.sidecar.backup.packing import packed
from kvorum.sidecar.backup.taking import Missed, TimelineEnd
from kvorum.sidecar.insight.known import Known
from kvorum.sidecar.insight.writers import Writers

PRESSING: Final = 8 << 20
"""Once this many bytes of changes are pending, they are backed up immediately instead of at the
next interval."""
PIECE: Final = 8 << 20
"""Bytes of changes to read from the database at a time."""
_USERS: Final = (Bucket.AUTH, Bucket.AUTH_USERS, Bucket.AUTH_ROLES)


class MemberSource:
    """Provides the changes of a member. The owner passes on the server's reports, which have what
    is not in the database."""

    def __init__(self, known: Known, writers: Writers) -> None:
        self.pressing = asyncio.Event()
        self.cluster = known.cluster
        self._known = known
        self._writers = writers
        self._number = 0
        self._put = self._taken = 0
        """Bytes that were put, up to the last report and up to the last changes."""
        self._after = self._mark = 0
        self._kept = 0
        """Changes up to this revision are in files."""
        self._moved = asyncio.Event()
        self._forget(0)

    def _forget(self, revision: int) -> None:
        """Include all leases and users in the next changes, because they may have changed
        unobserved until this revision."""
        self._leases: list[LeaseNews] = []
        self._has_caught_up = self._are_leases_known = False
        self._users_at = revision
        self.pressing.clear()

    def observe(self, report: Observed) -> None:
        if not report.is_complete or report.number != self._number + 1:
            self._forget(report.revision)
        self._number, self._put = report.number, report.put_bytes
        if not self._after:
            return  # another member takes the backups
        self._leases += report.leases
        for news in report.news:
            if news.kind.startswith("auth_") and news.outcome != REFUSED:
                self._users_at = self._users_at or news.revision
                # Users are backed up as they are when changes are taken, so that should happen
                # soon.
                self.pressing.set()
        if self._put - self._taken >= PRESSING:
            self.pressing.set()

    async def until_kept(self, revision: int) -> None:
        """Wait until all changes up to a revision are in files. A compaction is about to delete
        them."""
        while 0 < self._kept < revision:
            self.pressing.set()
            self._moved.clear()
            await self._moved.wait()

    # The source

    async def follow(self, end: TimelineEnd | None) -> None:
        self.rest()
        # Otherwise, a member that is not up to date would conclude that the archive has a different
        # history.
        why = await self._ask("fresh")
        if why:
            raise BackupError(f"this member cannot reach a majority of the cluster: {why}")
        store = await self._known.files.refresh()
        after = int(store.rev) if end is None else end.revision
        self._forget(int(store.rev))
        if end is not None:
            if end.revision > store.rev:
                raise Missed(
                    f"the backups reach revision {end.revision}, but the cluster is only at"
                    f" {store.rev} because it was restored from a backup"
                )
            if _mark_of(store, after) != end.mark:
                await self._check_compaction(after)
                raise Missed(f"revision {after} in the cluster differs from the one in the backups")
        self._mark = _mark_of(store, after)
        self._after = self._kept = after

    async def _ask(self, name: str, *arguments: Any) -> Any:
        try:
            return await self._known.server.ask(name, *arguments)
        except EtcdError as error:
            raise BackupError(
                f"this member cannot reach a majority of the cluster: {error}"
            ) from None

    async def _check_compaction(self, after: int) -> None:
        """Raises Missed if a revision later than ``after`` may have been deleted."""
        compacted = await self._ask("compacted")
        if compacted > after:
            raise Missed(
                f"revisions {after + 1} to {compacted} were compacted before they were backed up"
            )

    def rest(self) -> None:
        self._after = self._kept = 0
        self._moved.set()
        self._forget(0)

    async def take(self) -> Taken:
        # The caller writes changes to a file before it takes the next ones.
        after = self._kept = self._after
        self._moved.set()
        self.pressing.clear()
        self._taken = self._put
        users_at, self._users_at = self._users_at, 0
        files = self._known.files
        await files.refresh()
        until = int(files.committed)
        with files.view() as view:
            # In this order, there is a report of everything in the view, and nothing was deleted
            # from it.
            await self._ask("report")
            await self._check_compaction(after)
            found = await asyncio.to_thread(_read, view, after, until)
        known = [one for one in self._leases if one.revision <= found.last]
        self._leases = self._leases[len(known) :]
        leases = [pb.LeaseChange(revision=one.revision, id=one.id, ttl=one.ttl) for one in known]
        leases_at = 0
        # All leases that follow are reported.
        more, self._has_caught_up = found.more or not self._has_caught_up, not found.more
        if more:
            # What has happened to other leases may be unknown, but each key needs its lease.
            leases = found.held + leases
            self._users_at, users_at = users_at, 0
        elif not self._are_leases_known:
            self._are_leases_known, leases_at = True, found.last
            leases = found.leases + leases
        self._after, self._mark = found.last, found.mark or self._mark
        return Taken(
            after,
            found.last,
            self._mark,
            [found.items],
            await self._writings(after, found.last),
            leases,
            leases_at,
            found.users if users_at else (),
            users_at,
            more=more,
        )

    async def _writings(self, after: int, last: int) -> list[pb.Writing]:
        found: list[pb.Writing] = []
        for runs in self._writers.runs(after + 1, last):
            found += [
                pb.Writing(revision=revision, time=time or 0, user=user or "")
                for revision, time, user in runs
            ]
            await asyncio.sleep(0)
        return found

    async def save(self, target: Path) -> int:
        files = self._known.files
        await files.refresh()
        revision = int(files.committed)
        with files.view() as view:
            await asyncio.to_thread(_save, view, revision, target)
        return revision

    async def hash(self, revision: int) -> KeyValueHash:
        try:
            hashes = await self._known.server.ask("hashes", revision)
        except EtcdError as error:
            raise BackupError(f"there is no hash to compare with: {error}") from None
        own, *others = (KeyValueHash(*one) for one in hashes)
        # A hash leaves out compacted revisions, and members compact at different times.
        comparable = [own, *(one for one in others if one.compact_rev == own.compact_rev)]
        # In a tie, this member's hash wins, because it comes first.
        return own._replace(hash=Counter(one.hash for one in comparable).most_common(1)[0][0])


class _Found(NamedTuple):
    """Some records, and the ``mark`` of their ``last`` revision. There may be ``more``. ``held``
    has the leases of their keys, ``leases`` all leases, and ``users`` all users and roles."""

    items: list[Item]
    last: int
    more: bool
    mark: int
    held: list[pb.LeaseChange]
    leases: list[pb.LeaseChange]
    users: list[pb.SmallBucket]


def _read(view: ReadView, after: int, until: int) -> _Found:
    items = _records(view, after, until)
    last = main_of(items[-1][0]) if items else until
    first = next((item for item in items if main_of(item[0]) == last), None)
    records = [decode_record(value) for _, value in view.items(Bucket.LEASE)]
    ttls = {id: ttl for id, ttl, _ in records}
    held = _held(items).items()
    return _Found(
        items,
        last,
        last < until,
        checksum(*first) if first else 0,
        [
            pb.LeaseChange(revision=revision, id=id, ttl=ttls.get(LeaseID(id), UNKNOWN_TTL))
            for id, revision in held
        ],
        [pb.LeaseChange(revision=last, id=id, ttl=ttl) for id, ttl in ttls.items()],
        _users(view),
    )


def _mark_of(store: StoreReader, revision: int) -> int:
    """Return the checksum of a revision, or 0 if nothing is left of it."""
    for found, _, record, _ in store.history(revision, revision):
        return checksum(found, record)
    return 0


def _save(view: ReadView, revision: int, target: Path) -> None:
    """Write a full backup, which is complete up to ``revision``."""
    scheduled = view.get(Bucket.META, SCHEDULED)
    # A compaction removes what was overwritten or deleted up to its revision. If that is later than
    # ``revision``, the file no longer shows the state at ``revision``.
    if scheduled and main_of(scheduled) > revision:
        raise BackupError("a compaction started at the same time")
    digest = hashlib.sha256()
    with packed(target) as file:
        for piece in BoltExport(view, nap=lambda: None).pieces():
            digest.update(piece)
            file.write(piece)
        # etcd's snapshots end with the SHA-256 of the database, and its tools refuse files without
        # it.
        file.write(digest.digest())


def _records(view: ReadView, after: int, until: int) -> list[Item]:
    """Return records after a revision, up to ``until``: complete revisions only, and about `PIECE`
    bytes. Raises BackupError if the database has lost some of them."""
    found: list[Item] = []
    size = 0
    previous: bytes = rev_key(after)
    compacted = main_of(view.get(Bucket.META, SCHEDULED) or b"")
    for chunk in view.chunks(Bucket.KEY, 1000, before(after + 1), before(until + 1)):
        for rev, _ in chunk:
            if not follows(previous, rev, compacted):
                raise BackupError(f"the database lacks records before revision {main_of(rev)}")
            previous = rev
        found += chunk
        size += sum(len(record) for _, record in chunk)
        end = bisect_left(found, before(main_of(found[-1][0])), key=lambda item: item[0])
        # The last revision may be incomplete. If it is the only one, read on.
        if size >= PIECE and end:
            return found[:end]
    if max(main_of(previous), compacted, 1) < until:
        raise BackupError(f"the database lacks the records of revision {until}")
    return found


def _held(items: list[Item]) -> dict[int, int]:
    """Return the leases attached to the keys, each with the first revision that uses it."""
    found: dict[int, int] = {}
    for revision, record in items:
        if lease := lease_of(record):
            found.setdefault(lease, main_of(revision))
    return found


def _users(view: ReadView) -> list[pb.SmallBucket]:
    """Return the buckets of users and roles."""
    found = []
    for name in _USERS:
        items = list(view.items(name))
        keys, values = [key for key, _ in items], [value for _, value in items]
        found.append(pb.SmallBucket(name=name, keys=keys, values=values))
    return found
