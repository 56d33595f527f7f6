"""The workloads of the soak test, and the correctness checks that they perform."""

from __future__ import annotations

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from bench.loadgen import grpc_client as api
from bench.loadgen.async_grpc_client import AsyncGrpcClient, BidiStream
from bench.loadgen.grpc_client import RpcError, prefix_range_end
from bench.loadgen.http2_connection import StreamFailure
from bench.soak_checks import SoakPassThresholds, SoakStats
from kvorum._wire.pb import etcdserverpb as pb
from kvorum._wire.pb import mvccpb

KEY_GROUPS: Final = 16
VALUE_BYTES: Final = 512
TIMESTAMP_BYTES: Final = 20
"""Each value starts with the time at which it was sent. This is the length of that timestamp."""

MAX_IN_FLIGHT: Final = 5_000
TICK_SECONDS: Final = 0.005
EVENT_TIMEOUT_SECONDS: Final = 10.0
"""An event is considered lost if it does not arrive within this time."""

DRAIN_TIMEOUT_SECONDS: Final = 60.0
"""How long to wait for the final responses."""

MAX_TRACKED_COMPACTIONS: Final = 1_000

_clock = time.perf_counter
_padding: Final = b"." * (VALUE_BYTES - TIMESTAMP_BYTES)


def get_group_prefix(group: int) -> bytes:
    return b"soak/%02d/" % group


class WriteToEventMatcher:
    """Matches the writes to one group of keys with their watch events.

    An event may arrive before or after the response to the write that caused it.
    """

    def __init__(self, stats: SoakStats) -> None:
        self._stats = stats
        self._awaiting_event: dict[int, float] = {}
        self._awaiting_response: dict[int, float] = {}
        self._last_revision = 0

    def record_write(self, revision: int, sent_at: float) -> None:
        """Record that a write was acknowledged at ``revision``."""
        arrived_at = self._awaiting_response.pop(revision, None)
        if arrived_at is None:
            self._awaiting_event[revision] = sent_at
        else:
            self._stats.watch_delay.add(max(0.0, arrived_at - sent_at))

    def record_event(self, revision: int, now: float) -> None:
        """Record that the watch delivered the event for ``revision``."""
        self._stats.events += 1
        if revision <= self._last_revision:
            text = f"revision {revision} after {self._last_revision}"
            self._stats.record_violation("event repeated or out of order", text)
            return
        self._last_revision = revision
        sent_at = self._awaiting_event.pop(revision, None)
        if sent_at is None:
            self._awaiting_response[revision] = now
        else:
            self._stats.watch_delay.add(now - sent_at)

    @property
    def unmatched_count(self) -> int:
        """The number of writes whose response or event has not arrived yet."""
        return len(self._awaiting_event) + len(self._awaiting_response)

    def report_overdue(self, now: float) -> None:
        """Report each write or event that has been unmatched for too long, and stop tracking it."""
        for kind, pending in (
            ("event lost", self._awaiting_event),
            ("unexpected event", self._awaiting_response),
        ):
            overdue = [rev for rev, since in pending.items() if now - since > EVENT_TIMEOUT_SECONDS]
            for revision in overdue:
                self._stats.record_violation(kind, f"revision {revision}")
                del pending[revision]


class KvTrafficGenerator:
    """Sends puts, deletes and linearizable gets at a fixed rate. Each key has at most one request
    in flight."""

    def __init__(
        self,
        clients: list[AsyncGrpcClient],
        stats: SoakStats,
        trackers: list[WriteToEventMatcher],
        *,
        keys: int,
        seed: int,
    ) -> None:
        self._clients = clients
        self._stats = stats
        self._trackers = trackers
        self._random = random.Random(seed)
        self._keys = keys
        # Maps each key to the revision at which it was last written, or to 0 if it is deleted. Keys
        # whose state is unknown have no entry.
        self._mod_revisions: dict[int, int] = dict.fromkeys(range(keys), 0)
        self._busy_keys: set[int] = set()
        self._request_count = 0
        self._idle: asyncio.Event | None = None
        self.recent_latencies: list[float] = []

    async def run(self, rate: float, deadline: float) -> None:
        """Send ``rate`` requests per second until the deadline, then wait for the responses."""
        started_at = _clock()
        scheduled = 0
        while (now := _clock()) < deadline:
            due = int((now - started_at) * rate)
            self._stats.scheduled += due - scheduled
            for _ in range(due - scheduled):
                if len(self._busy_keys) < min(MAX_IN_FLIGHT, self._keys):
                    self._send_random_request()
            scheduled = due
            await asyncio.sleep(TICK_SECONDS)
        if self._busy_keys:
            self._idle = asyncio.Event()
            await wait_for_all_events([self._idle], DRAIN_TIMEOUT_SECONDS)

    def _send_random_request(self) -> None:
        key_index = self._random.randrange(self._keys)
        while key_index in self._busy_keys:
            key_index = (key_index + 1) % self._keys
        self._busy_keys.add(key_index)
        roll = self._random.random()
        if roll < 0.6:
            self._send_put(key_index)
        elif roll < 0.8:
            self._send_delete(key_index)
        else:
            self._send_get(key_index)

    def _format_key(self, key_index: int) -> bytes:
        return b"%s%06d" % (get_group_prefix(key_index % KEY_GROUPS), key_index)

    def _send_request(
        self, key_index: int, path: str, message: bytes, on_success: Callable[[bytes, float], None]
    ) -> None:
        sent_at = _clock()

        def on_done(payload: bytes, failure: StreamFailure | None) -> None:
            self._busy_keys.discard(key_index)
            if self._idle is not None and not self._busy_keys:
                self._idle.set()
            if failure is not None:
                self._mod_revisions.pop(key_index, None)
                self._stats.record_violation(
                    "failed request", f"{path} {failure.code} {failure.message}"
                )
                return
            latency = _clock() - sent_at
            self._stats.operations += 1
            self._stats.latency.add(latency)
            self.recent_latencies.append(latency)
            on_success(payload, sent_at)

        self._request_count += 1
        self._clients[self._request_count % len(self._clients)].start_unary_call(
            path, message, on_done
        )

    def _send_put(self, key_index: int) -> None:
        value = (b"%.6f" % _clock()).rjust(TIMESTAMP_BYTES) + _padding
        request = pb.PutRequest(key=self._format_key(key_index), value=value)

        def on_success(payload: bytes, sent_at: float) -> None:
            revision = pb.PutResponse.FromString(payload).header.revision
            self._mod_revisions[key_index] = revision
            self._trackers[key_index % KEY_GROUPS].record_write(revision, sent_at)

        self._send_request(key_index, api.PUT, request.SerializeToString(), on_success)

    def _send_delete(self, key_index: int) -> None:
        request = pb.DeleteRangeRequest(key=self._format_key(key_index))

        def on_success(payload: bytes, sent_at: float) -> None:
            response = pb.DeleteRangeResponse.FromString(payload)
            before = self._mod_revisions.get(key_index)
            if before is not None and response.deleted != (before > 0):
                text = f"{response.deleted} keys deleted, revision {before} was the latest"
                self._stats.record_violation("stale read", text)
            self._mod_revisions[key_index] = 0
            if response.deleted:
                self._trackers[key_index % KEY_GROUPS].record_write(
                    response.header.revision, sent_at
                )

        self._send_request(
            key_index, "/etcdserverpb.KV/DeleteRange", request.SerializeToString(), on_success
        )

    def _send_get(self, key_index: int) -> None:
        request = pb.RangeRequest(key=self._format_key(key_index))

        def on_success(payload: bytes, sent_at: float) -> None:
            response = pb.RangeResponse.FromString(payload)
            actual = response.kvs[0].mod_revision if response.kvs else 0
            expected = self._mod_revisions.setdefault(key_index, actual)
            self._stats.reads += 1
            if actual != expected:
                text = f"revision {actual} read, {expected} expected"
                self._stats.record_violation("stale read", text)

        self._send_request(key_index, api.RANGE, request.SerializeToString(), on_success)


class PrefixWatcher:
    """Watches a prefix on its own stream, and passes every event to ``on_event``.

    If the server cancels the watch, ``created``, ``first_event`` and ``canceled`` are all set. If
    the reason is compaction, ``compact_revision`` holds the compacted revision.
    """

    def __init__(
        self,
        client: AsyncGrpcClient,
        prefix: bytes,
        on_event: Callable[[mvccpb.Event, float], None],
        *,
        start: int = 0,
    ) -> None:
        self._on_event = on_event
        self.created = asyncio.Event()
        self.first_event = asyncio.Event()
        self.canceled = asyncio.Event()
        self.compact_revision = 0
        self._id = 0
        self._stream = BidiStream(client, api.WATCH, self._on_message)
        create = pb.WatchCreateRequest(
            key=prefix, range_end=prefix_range_end(prefix), start_revision=start
        )
        self._stream.write(pb.WatchRequest(create_request=create))

    def _on_message(self, message: bytes) -> None:
        now = _clock()
        response = pb.WatchResponse.FromString(message)
        if response.created:
            self._id = response.watch_id
            self.created.set()
        for event in response.events:
            self.first_event.set()
            self._on_event(event, now)
        if response.canceled:
            self.compact_revision = response.compact_revision
            for signal in (self.created, self.first_event, self.canceled):
                signal.set()

    def cancel(self) -> None:
        """Ask the server to cancel the watch. ``canceled`` is set when the server confirms."""
        cancel = pb.WatchCancelRequest(watch_id=self._id)
        self._stream.write(pb.WatchRequest(cancel_request=cancel))

    def close(self) -> None:
        """End the stream."""
        self._stream.cancel()


async def wait_for_all_events(events: Iterable[asyncio.Event], limit_seconds: float = 30.0) -> None:
    """Wait until all events are set. Raises TimeoutError if this takes more than
    ``limit_seconds``."""
    async with asyncio.timeout(limit_seconds):
        for event in events:
            await event.wait()


async def check_watch_catch_up(
    client: AsyncGrpcClient, stats: SoakStats, group: int, revisions_back: int
) -> None:
    """Check that a watch from a past revision delivers events in order and can be canceled."""
    status = await client.call(api.STATUS, pb.StatusRequest(), pb.StatusResponse)
    start = max(1, status.header.revision - revisions_back)
    last = start - 1

    def on_event(event: mvccpb.Event, now: float) -> None:
        nonlocal last
        revision = event.kv.mod_revision
        if revision <= last:
            text = f"revision {revision} after {last} during catch-up"
            stats.record_violation("event repeated or out of order", text)
        last = revision

    watcher = PrefixWatcher(client, get_group_prefix(group), on_event, start=start)
    await wait_for_all_events([watcher.created, watcher.first_event])
    watcher.cancel()
    await wait_for_all_events([watcher.canceled])
    watcher.close()
    stats.catch_ups += 1


class LeaseLifecycleTester:
    """Grants leases with one key each, and then renews them, revokes them or lets them expire.
    Checks that the keys are deleted neither early nor late."""

    PREFIX: Final = b"lease/"

    def __init__(
        self, client: AsyncGrpcClient, stats: SoakStats, limits: SoakPassThresholds
    ) -> None:
        self._client = client
        self._stats = stats
        self._limits = limits
        self._deleted: dict[bytes, asyncio.Future[float]] = {}
        self._pending_renewals: dict[int, deque[asyncio.Future[int]]] = {}
        self._keepalive_stream = BidiStream(
            client, api.LEASE_KEEPALIVE, self._on_keepalive_response
        )
        self._lease_count = 0

    def on_event(self, event: mvccpb.Event, now: float) -> None:
        """Handle an event from the watch on `PREFIX`."""
        waiting = self._deleted.get(event.kv.key)
        if event.type == mvccpb.Event.DELETE and waiting is not None and not waiting.done():
            waiting.set_result(now)

    async def run_lease_lifecycle(self, ttl: int, renewals: int, *, revoke: bool) -> None:
        """Grant a lease, renew it ``renewals`` times, and then revoke it or let it expire."""
        request = pb.LeaseGrantRequest(TTL=ttl)
        sent_at = _clock()
        lease = await self._client.call(api.LEASE_GRANT, request, pb.LeaseGrantResponse)
        self._lease_count += 1
        key = b"%s%d" % (self.PREFIX, self._lease_count)
        deleted = self._deleted[key] = asyncio.get_running_loop().create_future()
        try:
            put = pb.PutRequest(key=key, value=b"leased", lease=lease.ID)
            await self._client.call(api.PUT, put, pb.PutResponse)
            acked_at = _clock()
            for _ in range(renewals):
                await asyncio.sleep(lease.TTL / 3)
                requested_at = _clock()
                remaining = await self._renew_lease(lease.ID)
                if remaining <= 0:
                    # The lease has expired. That is legitimate only if the client or the server
                    # stalled for longer than the TTL.
                    self._check_early_expiry(lease.ID, lease.TTL, sent_at, _clock())
                    break
                sent_at, acked_at = requested_at, _clock()
                self._stats.kept_alive += 1
            await self._revoke_or_await_expiry(
                lease.ID, lease.TTL, (sent_at, acked_at), deleted, revoke=revoke
            )
        finally:
            del self._deleted[key]

    async def _renew_lease(self, lease: int) -> int:
        """Renew a lease and return its new TTL, or 0 if it has expired."""
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._pending_renewals.setdefault(lease, deque()).append(future)
        self._keepalive_stream.write(pb.LeaseKeepAliveRequest(ID=lease))
        async with asyncio.timeout(30):
            return await future

    def _check_early_expiry(self, lease: int, ttl: int, sent_at: float, expired_at: float) -> None:
        """Check that a lease lasted for its full TTL after the last renewal was sent."""
        early = sent_at + ttl - expired_at
        if early > self._limits.early_expiry:
            text = f"lease {lease:x} of {ttl} s {early * 1e3:.0f} ms early"
            self._stats.record_violation("lease expired early", text)

    def _on_keepalive_response(self, message: bytes) -> None:
        response = pb.LeaseKeepAliveResponse.FromString(message)
        waiting = self._pending_renewals.get(response.ID)
        if waiting:
            future = waiting.popleft()
            if not waiting:
                del self._pending_renewals[response.ID]
            if not future.done():
                future.set_result(response.TTL)

    async def _revoke_or_await_expiry(
        self,
        lease: int,
        ttl: int,
        renewed: tuple[float, float],
        deleted: asyncio.Future[float],
        *,
        revoke: bool,
    ) -> None:
        """Optionally revoke the lease, and wait for its key to be deleted. ``renewed`` holds the
        times at which the last renewal was sent and acknowledged."""
        if revoke:
            request = pb.LeaseRevokeRequest(ID=lease)
            await self._client.call(api.LEASE_REVOKE, request, pb.LeaseRevokeResponse)
            self._stats.revoked += 1
        sent_at, acked_at = renewed
        try:
            async with asyncio.timeout(ttl + self._limits.expiry_worst + 10):
                expired_at = await deleted
        except TimeoutError:
            self._stats.record_violation("lease not expired", f"lease {lease:x} of {ttl} s")
            return
        if revoke:
            return
        self._stats.expired += 1
        self._check_early_expiry(lease, ttl, sent_at, expired_at)
        self._stats.expiry_delay.add(max(0.0, expired_at - acked_at - ttl))


class MaintenanceRunner:
    """Runs compactions and defragmentations, and detects the server's automatic compactions."""

    def __init__(self, client: AsyncGrpcClient, stats: SoakStats) -> None:
        self._client = client
        self._stats = stats
        self._manual_revisions: deque[int] = deque(maxlen=MAX_TRACKED_COMPACTIONS)
        self._compacted = 0

    async def poll_compact_revision(self) -> int:
        """Return the compacted revision. To find it, start a watch at revision 1: the server
        reports the compacted revision when it cancels that watch."""
        watcher = PrefixWatcher(self._client, b"soak/", lambda event, now: None, start=1)
        await wait_for_all_events([watcher.first_event])
        compacted = watcher.compact_revision
        watcher.close()
        if compacted > self._compacted:
            self._compacted = compacted
            if compacted not in self._manual_revisions:
                self._stats.auto_compactions += 1
        return compacted

    async def compact(self) -> None:
        """Compact the oldest tenth of the history, and leave the rest for auto-compaction."""
        compacted = await self.poll_compact_revision()
        status = await self._client.call(api.STATUS, pb.StatusRequest(), pb.StatusResponse)
        target = compacted + (status.header.revision - compacted) // 10
        if target <= compacted:
            return
        request = pb.CompactionRequest(revision=target, physical=True)
        self._manual_revisions.append(target)
        try:
            await self._client.call(api.COMPACT, request, pb.CompactionResponse)
        except RpcError as error:
            # Auto-compaction may already have compacted past the target revision.
            if "compacted" not in error.message:
                raise
            return
        self._stats.manual_compactions += 1

    async def defragment(self) -> None:
        request = pb.DefragmentRequest()
        await self._client.call(api.DEFRAGMENT, request, pb.DefragmentResponse, limit_seconds=120)
        self._stats.defragmentations += 1
