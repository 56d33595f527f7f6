"""Implements the Held RPC: leases, and the locks and other recipes that are held with them.

A user sees a lease only if it has keys, and the user can read all of them. The time of a handover
is unknown once that part of the history has been compacted. No holder is named for keys that do not
say what they are for: those of etcd's clients, of ``kvorumctl lock``, of ``db.lead``, of
``run_as_leader`` with its own ``value``, and of earlier releases' recipes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple

from kvorum._member.mvcc.store_reader import StoreReader
from kvorum._operations.sidecar.insight import lease_list
from kvorum._operations.sidecar.insight.cached_result import BudgetedResult
from kvorum._operations.sidecar.insight.field_visibility import AccessLevel
from kvorum._operations.sidecar.insight.handlers.base import (
    MAX_ROWS,
    CooperativeTask,
    InsightHandler,
    clamp_limit,
    run_in_time_slices,
)
from kvorum._operations.sidecar.insight.handlers.revision_authors import fill_in_revision_authors
from kvorum._operations.sidecar.insight.readable_keys import ReadableKeys
from kvorum._operations.sidecar.insight.state import InsightState
from kvorum._wire.pb import insightpb as pb

if TYPE_CHECKING:
    from kvorum._operations.sidecar.insight.lock_survey import Locks, LockSurveyor

MAX_LISTED_CLIENTS: Final = 2000
"""How many holders the locks of a response list together, and how many waiters."""
DEFAULT_ROWS: Final = 100


class _Count(NamedTuple):
    leases: dict[int, pb.HeldLease]
    """By ID, those that expire first come first."""
    locks: Locks
    time: float


class LeasesAndLocksHandler(InsightHandler):
    """Who holds each lock, and who is waiting. Only the expiry times come from the leader."""

    method = "Held"
    request_type = pb.HeldRequest
    allows_peer_requests = True
    access_level = AccessLevel.READERS

    def __init__(self, insight: InsightState) -> None:
        super().__init__(insight)
        self._count = BudgetedResult(self.context.loop, self._take_count)

    @cached_property
    def _surveyor(self) -> LockSurveyor:
        # The recipes import the whole client, which most sidecars never need.
        from kvorum._operations.sidecar.insight.lock_survey import LockSurveyor

        return LockSurveyor()

    async def handle(self, request: pb.HeldRequest) -> pb.HeldResponse:
        if request.ending and not (request.local or request.HasField("readable")):
            answer = await self._ask_leader(pb.HeldRequest(limit=request.limit, ending=True))
            if answer is not None:
                return answer
        request.times = False  # it would bypass the filter
        response = await self.handle_local(request)
        response.leaderless = not (await self.context.fetch_status()).leader
        clients = [
            one for lock in (*response.locks, *response.lines) for one in _list_clients(lock)
        ]
        writers = [client.writer for client in clients]
        writers += [client.since for client in clients if client.HasField("since")]
        await fill_in_revision_authors(self.insight, writers)
        return response

    async def _ask_leader(self, request: pb.HeldRequest) -> pb.HeldResponse | None:
        """Return None if this member leads, or no leader responds."""
        status, request.local = await self.context.fetch_status(), True
        result = await self.insight.peers.query_peer(
            status.leader, self.method, request, pb.HeldResponse
        )
        return None if result is None else result.response

    async def handle_local(self, request: pb.HeldRequest) -> pb.HeldResponse:
        readable = ReadableKeys(request)
        if request.times or (request.ending and not readable.is_limited):
            return await self._list_own_leases(request)
        count = await self._count.get()
        leases = _search_leases(count, request.search)
        if readable.is_limited:
            store = await self.context.files.refresh()
            leases = await run_in_time_slices(_filter_leases(store, leases, readable))
        if request.ending:
            ending = [lease for lease in leases if not lease.kept_alive]
            return pb.HeldResponse(leases=ending[_get_page(request)], limited=True)
        return _build_response(request, count, leases, readable)

    async def _list_own_leases(self, request: pb.HeldRequest) -> pb.HeldResponse:
        """Return the times of all leases, or those that expire next. This reads few keys."""
        store = await self.context.files.refresh()
        leases = lease_list.read_leases(store)
        await lease_list.add_own_times(self.insight, leases)
        if request.times:
            return pb.HeldResponse(leases=leases)
        lease_list.sort_by_expiry(leases)
        ending = self._iter_with_keys(store, [lease for lease in leases if not lease.kept_alive])
        rows = islice(ending, clamp_limit(request.limit, DEFAULT_ROWS))
        return pb.HeldResponse(leases=[lease for lease, _ in rows])

    def _iter_with_keys(
        self, store: StoreReader, leases: Sequence[pb.HeldLease]
    ) -> Iterator[tuple[pb.HeldLease, list[bytes]]]:
        """Complete the leases, and skip Kvorum's own."""
        for lease in leases:
            keys = lease_list.list_keys(store, lease)
            lease_list.add_details(self.insight, lease, keys)
            if not lease_list.is_internal(lease, keys):
                yield lease, keys

    async def _take_count(self) -> _Count:
        # A leader of an earlier release ignores `times`, and lists the first leases.
        leader = await self._ask_leader(pb.HeldRequest(times=True, limit=MAX_ROWS))
        store = await self.context.files.refresh()
        leases = lease_list.read_leases(store)
        if leader is None:
            await lease_list.add_own_times(self.insight, leases)
        else:
            times = {lease.id: lease for lease in leader.leases}
            for lease in leases:
                lease_list.copy_times(times.get(lease.id), lease)
        lease_list.sort_by_expiry(leases)
        return await run_in_time_slices(self._survey(store, leases))

    def _survey(self, store: StoreReader, leases: list[pb.HeldLease]) -> CooperativeTask[_Count]:
        now, listed, entries = self.context.unix_time(), {}, []
        for lease, keys in self._iter_with_keys(store, leases):
            listed[lease.id] = lease
            entries += self._surveyor.read_candidates(store, lease.id, keys)
            yield
        return _Count(listed, (yield from self._surveyor.survey(store, entries)), now)


def _search_leases(count: _Count, search: bytes) -> list[pb.HeldLease]:
    """Return the leases whose first key, or the name of whose client, contains a text."""
    locks = chain.from_iterable(count.locks) if search else ()
    named = {client.lease for lock in locks for client in _search_clients(lock, search)}
    return [
        lease for lease in count.leases.values() if search in lease.first_key or lease.id in named
    ]


def _search_clients(lock: pb.HeldLock, search: bytes) -> list[pb.Waiter]:
    """Users and addresses are not searched, because only root may see them."""
    return [client for client in _list_clients(lock) if search in client.name.encode()]


def _filter_leases(
    store: StoreReader, leases: Sequence[pb.HeldLease], readable: ReadableKeys
) -> CooperativeTask[list[pb.HeldLease]]:
    """Return the leases that have keys, and only such as the caller may read."""
    visible = []
    for lease in leases:
        if lease.keys and lease.first_key in readable.keys:
            if not any(store.index.iter_lease_keys(lease.id, readable.keys)):
                visible.append(lease)
            yield
    return visible


def _get_page(request: pb.HeldRequest) -> slice:
    start = max(request.offset, 0)
    return slice(start, start + clamp_limit(request.limit, DEFAULT_ROWS))


def _build_response(
    request: pb.HeldRequest, count: _Count, leases: list[pb.HeldLease], readable: ReadableKeys
) -> pb.HeldResponse:
    def is_wanted(lock: pb.HeldLock) -> bool:
        is_found = request.search in lock.name or bool(_search_clients(lock, request.search))
        return is_found and readable.has_prefix(lock.name + b"/")

    locks, lines = (list(filter(is_wanted, one)) for one in count.locks)
    locks.sort(key=lambda lock: not lock.waiting)
    page = _get_page(request)
    response = pb.HeldResponse(
        leases=leases[page],
        all_leases=len(leases),
        locks=locks[page],
        all_locks=len(locks),
        all_held=sum(bool(lock.holders) for lock in locks),
        all_waiting=sum(len(lock.waiting) for lock in locks),
        lines=lines[page],
        all_lines=len(lines),
        counted=round(count.time * 1000),
        limited=readable.is_limited,
    )
    rows = [*response.locks, *response.lines]
    for lock in rows:
        _cut_off(lock, max(MAX_LISTED_CLIENTS // len(rows), 1))
        for client in _list_clients(lock):
            lease_list.copy_times(count.leases.get(client.lease), client)
    return response


def _cut_off(lock: pb.HeldLock, limit: int) -> None:
    lock.all_holders, lock.all_waiting = len(lock.holders), len(lock.waiting)
    lock.all_unknown = len(lock.unknown)
    del lock.holders[limit:], lock.waiting[limit:], lock.unknown[limit:]


def _list_clients(lock: pb.HeldLock) -> list[pb.Waiter]:
    return [*lock.holders, *lock.waiting, *lock.unknown]
