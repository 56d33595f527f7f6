"""Implements the method Held: leases, and the locks and elections that are held with them.

All etcd clients store locks in the same way. Each client that wants the lock creates a key
`<name>/<lease in hex>`, attached to its lease. The oldest key holds the lock. Elections work the
same way.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from heapq import nlargest
from itertools import islice
from typing import Final, NamedTuple

from kvorum.common.pb import insightpb as pb
from kvorum.common.reserved import TOKEN_USERS, is_own_key
from kvorum.common.types import LeaseID
from kvorum.member.backend import Bucket
from kvorum.member.lease.records import decode_record
from kvorum.member.mvcc.kv import create_and_version
from kvorum.member.mvcc.reading import StoreReader
from kvorum.sidecar.insight.audience import Audience
from kvorum.sidecar.insight.questions import Question, Stepwise, bounded, in_turns
from kvorum.sidecar.insight.written import fill_in

MAX_KEY: Final = 1024
"""Maximum length of a lock's key. Longer keys are ignored."""
AT_ONCE: Final = 1000
"""Number of leases for which to ask the server at once, which takes it about a millisecond."""


class _Held(NamedTuple):
    """A lease. Only the leader knows how many seconds are ``left``, and whether a client has
    ``renewed`` it."""

    id: LeaseID
    granted: int
    left: float | None
    renewed: bool

    @property
    def seconds(self) -> int | None:
        return None if self.left is None else max(0, int(self.left))

    @property
    def is_kept(self) -> bool:
        """Whether a client keeps the lease alive. Clients renew leases after a third of their
        TTL."""
        return self.renewed and self.left is not None and 2 * int(self.left) >= self.granted


class _InQueue(NamedTuple):
    # This is the first field because places are sorted by it: the oldest key holds the lock.
    created: int
    key: bytes
    lease: _Held


class HeldQuestion(Question):
    """Who holds each lock, and who is waiting. Only the leader knows when leases expire."""

    method = "Held"
    request = pb.HeldRequest
    for_others = True
    audience = Audience.READERS

    async def answer(self, request: pb.HeldRequest) -> pb.HeldResponse:
        found = await self._ask_leader(request)
        shown = [place for lock in found.locks for place in (lock.holder, *lock.waiting)]
        await fill_in(self.insight, [place.writer for place in shown])
        return found

    async def _ask_leader(self, request: pb.HeldRequest) -> pb.HeldResponse:
        status = await self.known.status()
        if not (request.local or status.is_leader):
            local = pb.HeldRequest(limit=request.limit, ending=request.ending, local=True)
            heard = await self.insight.others.ask_one(
                status.leader, self.method, local, pb.HeldResponse
            )
            if heard is not None and heard.answer is not None:
                return heard.answer  # type: ignore[no-any-return]
        # Without the leader, the response still shows who holds each lock, but no expiry times.
        return await self.here(request)

    async def here(self, request: pb.HeldRequest) -> pb.HeldResponse:
        store = await self.known.files.refresh()
        leases = await self._leases(store)
        limit = bounded(request.limit, 100)
        # As in etcd, those that expire first come first. They expire unless somebody renews them.
        leases.sort(key=lambda lease: (lease.left or 0.0, lease.id))
        keys = _Keys(store)
        if request.ending:
            ending = (lease for lease in leases if not (lease.is_kept or self._is_own(lease, keys)))
            return pb.HeldResponse(
                leases=[self._lease(lease, keys) for lease in islice(ending, limit)]
            )
        leases = await in_turns(self._of_applications(leases, keys))
        queues = await in_turns(_queues(leases, keys))
        longest = nlargest(limit, queues, key=lambda name: len(queues[name]))
        return pb.HeldResponse(
            leases=[self._lease(lease, keys) for lease in leases[:limit]],
            all_leases=len(leases),
            locks=[_lock(name, sorted(queues[name])[: limit + 1]) for name in sorted(longest)],
        )

    def _is_own(self, lease: _Held, attached: _Keys) -> bool:
        """Whether Kvorum uses a lease for itself, to let a machine join."""
        if keys := attached.of(lease.id):
            return all(map(is_own_key, keys))
        return self.insight.grants.users.get(lease.id, "").startswith(TOKEN_USERS)

    def _of_applications(self, leases: Sequence[_Held], keys: _Keys) -> Stepwise[list[_Held]]:
        found = []
        for lease in leases:
            if not self._is_own(lease, keys):
                found.append(lease)
            yield
        return found

    async def _leases(self, store: StoreReader) -> list[_Held]:
        records = [decode_record(value) for _, value in store.reader.range(Bucket.LEASE, b"", None)]
        leases: list[_Held] = []
        for start in range(0, len(records), AT_ONCE):
            some = records[start : start + AT_ONCE]
            times = await self.known.server.ask("lease times", [int(id) for id, _, _ in some])
            for (id, granted, _), time in zip(some, times, strict=True):
                leases.append(_Held(id, granted, *(time or (None, False))))
        return leases

    def _lease(self, lease: _Held, attached: _Keys) -> pb.HeldLease:
        keys = attached.of(lease.id)
        return pb.HeldLease(
            id=lease.id,
            keys=len(keys),
            first_key=min(keys, default=b"")[:MAX_KEY],
            granted=lease.granted,
            left=lease.seconds,
            kept_alive=lease.is_kept,
            user=self.insight.grants.users.get(lease.id),
        )


class _Keys:
    """The keys that are attached to each lease."""

    def __init__(self, store: StoreReader) -> None:
        self.store = store
        self._new: dict[int, list[bytes]] = defaultdict(list)
        """The keys that are not in the index file yet."""
        for key, lease in store.index.leased():
            self._new[lease].append(key)

    def of(self, lease: LeaseID) -> set[bytes]:
        return {*self.store.index.held(lease), *self._new.get(lease, ())}


def _queues(leases: Sequence[_Held], keys: _Keys) -> Stepwise[dict[bytes, list[_InQueue]]]:
    """Return who has or wants each lock."""
    queues: dict[bytes, list[_InQueue]] = defaultdict(list)
    for lease in leases:
        ending = b"/%x" % lease.id
        for key in keys.of(lease.id):
            is_place = len(key) <= MAX_KEY and key.endswith(ending)
            record = keys.store.get(key) if is_place else None
            if record is not None:
                place = _InQueue(create_and_version(record)[0], key, lease)
                queues[key.removesuffix(ending)].append(place)
        yield
    return queues


def _lock(name: bytes, places: Sequence[_InQueue]) -> pb.HeldLock:
    holder, *waiting = (
        pb.Waiter(
            key=place.key,
            lease=place.lease.id,
            left=place.lease.seconds,
            writer=pb.Writer(revision=place.created),
        )
        for place in places
    )
    return pb.HeldLock(name=name, holder=holder, waiting=waiting)
