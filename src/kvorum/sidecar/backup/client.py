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

from kvorum.client.aio import snapshot
from kvorum.client.aio.changes import Changes
from kvorum.client.aio.transport import Transport
from kvorum.client.errors import Compacted, Error
from kvorum.client.methods import HASH_KV, RANGE, STATUS, TIME_TO_LIVE, Method
from kvorum.client.plans.keys import View
from kvorum.client.session import Endpoint
from kvorum.common.bolt.reader import BoltFile
from kvorum.common.pb import backuppb as pb
from kvorum.common.pb import etcdserverpb
from kvorum.common.types import Item, Revision
from kvorum.member.mvcc.at_rest import compacted
from kvorum.member.mvcc.hash import KeyValueHash
from kvorum.member.mvcc.kv import encode_tombstone
from kvorum.member.mvcc.revision import before, main_of, rev_key, tombstone_key
from kvorum.member.snap.bolt_view import BoltView
from kvorum.sidecar.backup.errors import BackupError
from kvorum.sidecar.backup.increment import UNKNOWN_TTL, Taken, checksum
from kvorum.sidecar.backup.packing import packed
from kvorum.sidecar.backup.taking import Missed, TimelineEnd

PRESSING: Final = 8 << 20
"""Once this many bytes of changes are pending, they are backed up immediately instead of at the
next interval."""
MAX_PENDING: Final = 64 << 20
"""Maximum bytes of pending changes in memory. When it is reached, reading pauses until changes are
taken."""
PATIENCE: Final = 10.0
"""Seconds to wait for the watch to make progress on changes that were already written."""
ASK_AGAIN: Final = 0.5
"""Seconds between two progress requests to the watch."""
MAX_LEASES: Final = 100_000
"""Number of leases to remember, so that their TTL is not requested again."""
_LEASES_AT_ONCE: Final = 16
_SECOND: Final = 1000
_ALL: Final = (b"\0", b"\0")
"""All keys: in etcd, a range end of one zero byte means that the range has no end."""


class ClientSource:
    """Reads a cluster through a client's connections. ``unix_time`` returns seconds since 1970."""

    def __init__(
        self, transport: Transport, view: View, cluster: int, unix_time: Callable[[], float]
    ) -> None:
        self.cluster = cluster
        self.pressing = asyncio.Event()
        self._transport = transport
        self._view = view
        self._unix_time = unix_time
        self._changes: Changes | None = None
        self._reading: asyncio.Task[None] | None = None
        self._heard = asyncio.Event()
        self._room = asyncio.Event()
        self._leases: set[int] = set()
        self._after = self._mark = 0
        self._seen = 0
        """The newest revision that the watch has reported."""
        self._forget()

    @classmethod
    async def open(
        cls, transport: Transport, view: View, unix_time: Callable[[], float]
    ) -> ClientSource:
        """Connect, and ask for the cluster's id. Raises the client's errors."""
        status = await transport.run(view.ask(STATUS, etcdserverpb.StatusRequest()))
        return cls(transport, view, status.header.cluster_id, unix_time)

    def _forget(self) -> None:
        self._items: list[Item] = []
        self._writings: list[pb.Writing] = []
        self._held: dict[int, int] = {}
        """Leases of the keys that were written, each with the revision."""
        self._size = 0
        self.pressing.clear()
        self._room.set()

    async def _ask(self, method: Method[Any], request: Message, at: Endpoint | None = None) -> Any:
        view = self._view
        try:
            return await self._transport.run(view.session.ask(method, request, view.timeout, at=at))
        except Error as error:
            raise BackupError(f"the cluster does not respond: {error}") from None

    async def _revision(self) -> int:
        """Return the newest revision."""
        # Every response has a revision in its header. This read is linearizable, so it returns the
        # newest one.
        request = etcdserverpb.RangeRequest(key=b"\0", limit=1, keys_only=True)
        return int((await self._ask(RANGE, request)).header.revision)

    async def follow(self, end: TimelineEnd | None) -> None:
        self.rest()
        present = await self._revision()
        self._after = present if end is None else end.revision
        if self._after > present:
            raise Missed(
                f"the backups reach revision {self._after}, but the cluster is only at {present}"
            )
        # The last revision is read again to check that the cluster still has the same history.
        self._seen = self._after - 1
        changes = Changes(self._transport, self._view, _ALL, after=self._seen)
        changes.on_answer = self._note
        self._changes = changes
        try:
            await changes.start()
        except Error as error:
            raise _unseen(error) from None
        self._reading = asyncio.create_task(self._read(changes))
        await self._until(self._after)
        begin = bisect_left(self._items, before(self._after + 1), key=lambda item: item[0])
        # If nothing is left of a revision, its mark is 0, as in `MemberSource`.
        self._mark = checksum(*self._items[0]) if begin else 0
        if end is not None and self._mark != end.mark:
            raise Missed(
                f"revision {self._after} in the cluster differs from the one in the backups"
            )
        del self._items[:begin]

    def rest(self) -> None:
        if self._reading is not None:
            self._reading.cancel()
            self._reading = None
        if self._changes is not None:
            self._changes.close()
            self._changes = None
        # The changes that were taken last may be lost. If so, the leases of their keys are needed
        # again.
        self._leases.clear()
        self._forget()

    async def _read(self, changes: Changes) -> None:
        try:
            while True:
                await self._room.wait()
                await changes.read()
                self._heard.set()
        finally:
            # If the watch has failed, `_until` has to wake up and report it.
            self._heard.set()

    def _note(self, answer: etcdserverpb.WatchResponse) -> None:
        """Convert events to the records that a member stores in its database."""
        main = sub = 0
        # The newest revision of earlier responses: one response can have several events with the
        # same revision.
        newest = self._seen
        for event in answer.events:
            pair = event.kv
            if pair.mod_revision <= newest:
                continue  # repeated by a member that lags behind the previous one
            # A watch on all keys reports everything that a transaction wrote, in order. So the
            # sub-revisions can be counted.
            sub = sub + 1 if pair.mod_revision == main else 0
            if pair.mod_revision != main:
                main = pair.mod_revision
                self._note_time(main)
            if event.type:
                item = tombstone_key(main, sub), encode_tombstone(pair.key)
            else:
                item = rev_key(main, sub), pair.SerializeToString(deterministic=True)
                if pair.lease not in self._leases:
                    self._held.setdefault(pair.lease, main)
            self._items.append(item)
            self._size += len(item[1])
            self._seen = main
        if self._size >= PRESSING:
            self.pressing.set()
        if self._size >= MAX_PENDING:
            self._room.clear()

    def _note_time(self, revision: int) -> None:
        now = int(self._unix_time() * 1000)
        if not self._writings or now >= self._writings[-1].time + _SECOND:
            self._writings.append(pb.Writing(revision=revision, time=now))

    async def take(self) -> Taken:
        is_all = await self._until(await self._revision())
        items, writings, held = self._items, self._writings, self._held
        after = self._after
        self._forget()
        if items:
            self._after = main_of(items[-1][0])
            first = bisect_left(items, before(self._after), key=lambda item: item[0])
            self._mark = checksum(*items[first])
        # `follow` has read the last revision again, and has recorded its time again, too.
        writings = [writing for writing in writings if writing.revision > after]
        leases = await self._ask_leases(held)
        return Taken(after, self._after, self._mark, [items], writings, leases, more=not is_all)

    async def _until(self, revision: int) -> bool:
        """Wait until the watch has reported everything up to a revision, and return whether it has.
        Return early if many changes are pending: they have to be taken first, because the watch may
        be paused until then (`MAX_PENDING`)."""
        changes, reading = self._changes, self._reading
        assert changes is not None, "follow was not called"
        assert reading is not None, "follow was not called"
        try:
            async with asyncio.timeout(PATIENCE) as patience:
                while changes.known < revision and not (self.pressing.is_set() or reading.done()):
                    known = changes.known
                    self._heard.clear()
                    await changes.ask_progress()
                    # etcd does not respond to progress requests while a watch is catching up.
                    with suppress(TimeoutError):
                        # Before Python 3.12, `wait_for` can swallow the outer cancellation.
                        async with asyncio.timeout(ASK_AGAIN):
                            await self._heard.wait()
                    if changes.known > known:
                        patience.reschedule(asyncio.get_running_loop().time() + PATIENCE)
        except TimeoutError:
            raise BackupError("the cluster does not report its changes") from None
        if reading.done():
            raise _unseen(reading.exception())
        return changes.known >= revision

    async def _ask_leases(self, held: dict[int, int]) -> list[pb.LeaseChange]:
        """Ask for the TTLs of leases: without its lease, a key would never expire."""
        held.pop(0, None)
        limit = asyncio.Semaphore(_LEASES_AT_ONCE)

        async def ask(id: int, revision: int) -> pb.LeaseChange:
            async with limit:
                request = etcdserverpb.LeaseTimeToLiveRequest(ID=id)
                ttl = (await self._ask(TIME_TO_LIVE, request)).grantedTTL
            return pb.LeaseChange(revision=revision, id=id, ttl=ttl or UNKNOWN_TTL)

        if len(self._leases) > MAX_LEASES:
            self._leases.clear()
        self._leases |= held.keys()
        return list(await asyncio.gather(*(ask(*one) for one in held.items())))

    async def save(self, target: Path) -> int:
        plain = target.with_name(f"{target.name}.plain")
        try:
            last = await snapshot.save(self._transport, self._view, plain)
            return await asyncio.to_thread(_pack, plain, target, last)
        except Error as error:
            raise BackupError(f"the cluster did not send a snapshot: {error}") from None
        finally:
            plain.unlink(missing_ok=True)

    async def hash(self, revision: int) -> KeyValueHash:
        request = etcdserverpb.HashKVRequest(revision=revision)
        endpoints = self._view.session.endpoints
        answers = await asyncio.gather(
            *(self._ask(HASH_KV, request, at=endpoint) for endpoint in endpoints),
            return_exceptions=True,
        )
        # A hash leaves out compacted revisions, and members compact at different times. So hashes
        # are comparable only if their compacted revisions are equal.
        found = Counter(
            (one.hash, one.compact_revision)
            for one in answers
            if not isinstance(one, BaseException)
        )
        if not found:
            raise BackupError(f"no member returned a hash for revision {revision}: {answers[0]}")
        (value, compact_rev), _ = found.most_common(1)[0]
        return KeyValueHash(value, Revision(compact_rev), Revision(revision))


def _unseen(error: BaseException | None) -> Exception:
    """Return the error that a failed watch means for the backups."""
    if isinstance(error, Compacted):
        return Missed(f"revisions up to {error.revision} were compacted before they were backed up")
    return BackupError(f"cannot watch the cluster: {error}")


def _pack(plain: Path, target: Path, last: int) -> int:
    """Compress a backup whose newest record has the revision ``last``. Return the revision up to
    which the backup is complete."""
    with BoltFile(plain) as file:
        # The newest revisions may have been deletions that were compacted.
        revision = max(1, last, compacted(BoltView(file)))
    with packed(target) as result, plain.open("rb") as source:
        while piece := source.read(1 << 20):
            result.write(piece)
    return revision
