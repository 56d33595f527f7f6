"""Merges identical watches, so that the cluster serves each of them only once.

A feed is a watch in the cluster, and a watcher (`ProxyWatcher`) is a client's. Both know the first
revision that they still need, so a watcher can join any feed that has not passed it. No events are
stored: a watcher whose client is too slow leaves its feed, and later joins or starts another.

Each feed serves only one user, because only the member can end a watch exactly when its user loses
the permission. A new watcher first checks its own token with a transaction that reads its keys in a
branch that never runs. If a feed fails, its clients receive UNAVAILABLE, and resume their watches.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from time import monotonic
from typing import Any, Final, NamedTuple

from kvorum._common import errors
from kvorum._common.errors import Code
from kvorum._common.metrics.definitions import GRPC_CODE_NAMES
from kvorum._common.supervision import BackgroundTasks
from kvorum._member.mvcc.watch.response_encoding import encode_watch_id
from kvorum._member.mvcc.watch.stream import DUPLICATE_ID_REASON, EMPTY_RANGE_REASON
from kvorum._operations.proxy import namespace
from kvorum._operations.proxy.call_coalescing import CallCoalescer, WaiterSet, cancel_waiters
from kvorum._operations.proxy.incremental_rewriter import MessageRewriter, iter_nested_messages
from kvorum._operations.proxy.upstream import (
    NO_LEADER,
    NO_LEADER_TIMEOUT_SECONDS,
    REQUIRE_LEADER,
    RETRY_SECONDS,
    UpstreamClient,
)
from kvorum._wire.http2.client.calls import StreamCall
from kvorum._wire.http2.client.connection import Metadata
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import is_transient
from kvorum.client.rpc_methods import TXN, WATCH

MAX_BACKLOG_BYTES: Final = 1 << 20
"""Unsent bytes at which a call's watchers leave their feeds. Each watcher adds a KiB to it."""
WATCHER_MEMORY_BYTES: Final = 512
FEED_MEMORY_BYTES: Final = 12288
"""The bytes for a watcher, and for a feed with its task and stream, without their keys."""
WATCHERS_PER_STEP: Final = 100
"""How many watchers of a call that has ended are removed per event loop iteration."""
PROGRESS_TIMEOUT_SECONDS: Final = 0.5
"""How long to wait for progress. Members ignore the request while a watch catches up."""
_WATCH_LANE: Final = "watches"
"""A watch may replay a lot of history, so watches share no connection with other calls."""
_EVENT_FILTERS: Final = (pb.WatchCreateRequest.NOPUT, pb.WatchCreateRequest.NODELETE)
_PROGRESS_REQUEST: Final = pb.WatchRequest(
    progress_request=pb.WatchProgressRequest()
).SerializeToString()


class FeedSpec(NamedTuple):
    """What the watchers of a feed have in common."""

    request: bytes
    """The encoded request, without the options that may differ."""
    user: Hashable
    """See `LoginRegistry.identify_user`."""


class WatchCoalescer:
    """Tracks all feeds by their spec."""

    def __init__(self, upstream: UpstreamClient, prefix: bytes, rewriter: MessageRewriter) -> None:
        self.upstream = upstream
        self.prefix = prefix
        self.rewriter = rewriter
        self.feeds: dict[FeedSpec, list[UpstreamWatchFeed]] = {}
        self.feed_count = self.watcher_count = self.merged_events = 0
        self.access_checks = CallCoalescer(min_interval=0)
        self.calls_requiring_leader: set[ServerCall] = set()
        upstream.on_leaderless = self.fail_calls_requiring_leader

    def fail_calls_requiring_leader(self) -> None:
        for call in list(self.calls_requiring_leader):
            call.reject_request(Code.UNAVAILABLE, NO_LEADER)

    async def send_access_check(self, check: bytes, metadata: Metadata) -> bytes:
        """Send the result of `_encode_access_check`. Raises RpcError."""
        return await self.upstream.send_request(
            TXN.path, check, metadata, is_read=True, lane=_WATCH_LANE
        )

    def attach_watchers(self, *watchers: ProxyWatcher) -> None:
        """Move each watcher to the newest feed that has not passed its start, or to a new feed."""
        for watcher in watchers:
            self.detach_watcher(watcher)
        for watcher in sorted(watchers, key=lambda watcher: watcher.start_revision):
            feed = max(
                self.find_joinable_feeds(watcher),
                key=lambda candidate: candidate.next_revision,
                default=None,
            )
            watcher.feed = feed = feed or UpstreamWatchFeed(
                self, watcher.spec, watcher.start_revision
            )
            feed.watchers[watcher] = None
            self.watcher_count += 1

    def find_joinable_feeds(self, watcher: ProxyWatcher) -> list[UpstreamWatchFeed]:
        return [
            feed
            for feed in self.feeds.get(watcher.spec, ())
            if feed.next_revision <= watcher.start_revision
        ]

    def detach_watcher(self, watcher: ProxyWatcher) -> None:
        """Remove a watcher from its feed, if it has one. A feed ends with its last watcher."""
        feed, watcher.feed = watcher.feed, None
        if feed is not None:
            watcher.start_revision = max(watcher.start_revision, feed.next_revision)
            del feed.watchers[watcher]
            self.watcher_count -= 1
            if not feed.watchers:
                feed.close()


@dataclass(eq=False, slots=True)
class ProxyWatcher:
    """A client's watch. It needs the events from ``start_revision`` or from its feed's position,
    whichever is later."""

    owner: ProxyWatchStream
    id: int
    spec: FeedSpec
    start_revision: int
    wants_progress: bool
    feed: UpstreamWatchFeed | None = None
    reserved_bytes: int = 0
    """The bytes reserved for this watcher in the memory budget."""


class UpstreamWatchFeed:
    """A watch in the cluster. It has delivered all events before the revision ``next_revision``,
    and continues from there on another member after a failure."""

    def __init__(self, coalescer: WatchCoalescer, spec: FeedSpec, start_revision: int) -> None:
        self.next_revision = start_revision
        self.watchers: dict[ProxyWatcher, None] = {}
        self._coalescer, self._spec = coalescer, spec
        self._stream: StreamCall | None = None
        self._changed = asyncio.Event()
        self._tasks = BackgroundTasks(on_failure=self._on_failure)
        self._tasks.spawn(self._run())
        coalescer.feeds.setdefault(spec, []).append(self)
        coalescer.feed_count += 1

    def close(self) -> None:
        self._tasks.cancel()
        self._changed.set()
        self._coalescer.feed_count -= 1
        self._coalescer.feeds[self._spec].remove(self)
        if not self._coalescer.feeds[self._spec]:
            del self._coalescer.feeds[self._spec]

    def request_progress(self) -> Awaitable[bool]:
        """Send a progress request. The result completes on any response, or when the feed
        closes."""
        self._changed.clear()
        if self._stream is not None:
            self._stream.rpc.send(_PROGRESS_REQUEST)
        return self._changed.wait()

    async def _run(self) -> None:
        last_healthy_at = monotonic()
        while self.watchers:
            create = pb.WatchCreateRequest.FromString(self._spec.request)
            create.start_revision, create.progress_notify = self.next_revision, True
            request = pb.WatchRequest(create_request=create).SerializeToString()
            # All watchers have the same user. The newest one has the freshest token.
            newest_metadata = next(reversed(self.watchers)).owner.metadata
            metadata = tuple(header for header in newest_metadata if header != REQUIRE_LEADER)
            try:
                self._stream, raw = await self._coalescer.upstream.open_stream(
                    WATCH.path, request, metadata, lane=_WATCH_LANE
                )
                try:
                    while raw and await self._handle_message(raw, metadata):
                        raw = await self._stream.recv() or b""
                finally:
                    self._stream.cancel()
                    last_healthy_at = monotonic()
            except RpcError as error:
                if not is_transient(error):
                    self._fail_client_calls(error.code, error.message)
                elif monotonic() - last_healthy_at > NO_LEADER_TIMEOUT_SECONDS:
                    for owner in {watcher.owner for watcher in self.watchers}:
                        if REQUIRE_LEADER in owner.metadata:
                            owner.call.reject_request(Code.UNAVAILABLE, NO_LEADER)
            await asyncio.sleep(RETRY_SECONDS)

    async def _handle_message(self, raw: bytes, metadata: Metadata) -> bool:
        """Handle a message from the member. Return whether more are needed."""
        response = await self._decode_response(raw)
        if not await self._is_revocation(response, metadata):
            return self._handle_response(response)
        for watcher in list(self.watchers):
            watcher.owner.cancel_watcher(watcher.id, reason=response.cancel_reason)
        return False

    async def _is_revocation(self, response: pb.WatchResponse, metadata: Metadata) -> bool:
        """Whether a response says that the user has lost the permission."""
        if not response.cancel_reason or response.compact_revision:
            return False
        if not response.created:
            return True
        if not response.cancel_reason.endswith(errors.PermissionDenied.message):
            return False
        # Early releases of etcd 3.5 also say this about an expired token, but only for watches.
        check = _encode_access_check(pb.WatchCreateRequest.FromString(self._spec.request))
        try:
            await self._coalescer.send_access_check(check, metadata)
        except RpcError as error:
            return error.code == Code.PERMISSION_DENIED
        return False

    async def _decode_response(self, raw: bytes) -> pb.WatchResponse:
        response, coalescer = pb.WatchResponse.FromString(raw), self._coalescer
        if coalescer.prefix:
            remove = partial(namespace.remove_prefix, coalescer.prefix)
            await coalescer.rewriter.rewrite(iter_nested_messages(response), remove, coalescer)
        return response

    def _on_failure(self, error: BaseException) -> None:
        """Make the clients resume their watches. Only they know which events they have received."""
        self._fail_client_calls(Code.UNAVAILABLE, "the proxy failed to forward the watch")

    def _fail_client_calls(self, code: int, message: str) -> None:
        for owner in {watcher.owner for watcher in self.watchers}:
            owner.call.reject_request(code, message)

    def _handle_response(self, response: pb.WatchResponse) -> bool:
        """Forward a response from the member. Return whether more are needed."""
        self._changed.set()
        if response.compact_revision:
            for watcher in list(self.watchers):
                if max(watcher.start_revision, self.next_revision) < response.compact_revision:
                    watcher.owner.cancel_watcher(watcher.id, response.compact_revision)
            self._coalescer.attach_watchers(*self.watchers)
        elif response.canceled:
            # Usually, the token has expired. The clients continue with their own new ones.
            self._fail_client_calls(
                Code.UNAVAILABLE, f"the watch was ended: {response.cancel_reason}"
            )
        elif not response.created:
            self._broadcast_response(response)
        return bool(self.watchers)

    def _broadcast_response(self, response: pb.WatchResponse) -> None:
        coalescer, first_revision, events = self._coalescer, self.next_revision, response.events
        last_revision = events[-1].kv.mod_revision if events else response.header.revision
        was_requested, response.watch_id = response.watch_id == -1, 0
        encoded = response.SerializeToString()
        coalescer.merged_events += len(events) * (len(self.watchers) - 1)
        # A member that lags behind the previous one must not move clients back.
        is_progress_notify = not (events or was_requested) and first_revision <= last_revision + 1
        for watcher in list(self.watchers):
            owner = watcher.owner
            is_behind = owner.call.backlog > MAX_BACKLOG_BYTES + (len(owner.watchers) << 10)
            if is_behind or not owner.call.can_buffer(len(encoded)):
                coalescer.detach_watcher(watcher)
                owner.paused[watcher] = None
            elif events and watcher.start_revision <= last_revision:
                owner.send_events(watcher, response, encoded)
            elif (
                is_progress_notify
                and watcher.wants_progress
                and watcher.start_revision <= last_revision + 1
            ):
                owner.call.send(encoded + encode_watch_id(watcher.id))
        self.next_revision = max(first_revision, last_revision + 1)
        # A feed that has caught up with another one is no longer needed.
        others = (feed for feed in coalescer.feeds.get(self._spec, ()) if feed is not self)
        if any(first_revision < feed.next_revision <= self.next_revision for feed in others):
            coalescer.attach_watchers(*self.watchers)


class ProxyWatchStream:
    """The watchers of one call. ``paused`` contains those that have no feed."""

    def __init__(
        self, coalescer: WatchCoalescer, call: ServerCall, metadata: Metadata, user: Hashable
    ) -> None:
        self.call, self.metadata = call, metadata
        self._user = user
        self.watchers: dict[int, ProxyWatcher] = {}
        self.paused: dict[ProxyWatcher, None] = {}
        self._coalescer = coalescer
        self._header = pb.ResponseHeader()
        self._ids = count()
        self._waiters: WaiterSet = set()
        self._last_event_revision = 1
        if REQUIRE_LEADER in metadata:
            coalescer.calls_requiring_leader.add(call)

    def close(self) -> None:
        """Remove the watchers of a call that has ended, in steps."""
        cancel_waiters(self._waiters)
        self._coalescer.calls_requiring_leader.discard(self.call)
        for _ in range(min(WATCHERS_PER_STEP, len(self.watchers))):
            self._remove_watcher(self.watchers.popitem()[1])
        if self.watchers:
            asyncio.get_running_loop().call_soon(self.close)

    def _remove_watcher(self, watcher: ProxyWatcher) -> None:
        self._coalescer.detach_watcher(watcher)
        self.paused.pop(watcher, None)
        self.call.memory.release(watcher.reserved_bytes)

    def resume_paused_watchers(self) -> None:
        self._coalescer.attach_watchers(*self.paused)
        self.paused.clear()

    def handle_request(self, message: bytes) -> Callable[[], Awaitable[None]]:
        """Start what a request needs from the cluster, and return the function that finishes it."""
        request = pb.WatchRequest.FromString(message)
        if not request.HasField("create_request"):
            return partial(self._handle_cancel_or_progress, request)
        create = request.create_request
        create.key = create.key or b"\0"
        namespace.add_prefix(self._coalescer.prefix, create)
        return partial(self._create_watcher, create, self._start_access_check(create))

    def _start_access_check(self, *watches: pb.WatchCreateRequest) -> Awaitable[bytes]:
        """Query the current revision, and whether the watches are allowed."""
        check = _encode_access_check(*watches)
        send = partial(self._coalescer.send_access_check, check, self.metadata)
        return self._coalescer.access_checks.join_next_call(
            (check, self.metadata), send, self._waiters
        )

    async def _create_watcher(self, create: Any, check: Awaitable[bytes]) -> None:
        try:
            self._header = pb.TxnResponse.FromString(await check).header
            reason = self._get_rejection_reason(create)
        except RpcError as error:
            if error.code == Code.UNAVAILABLE:
                raise
            # Use the same format as a member. etcd's client logs in again only if it sees this
            # format.
            reason = f"rpc error: code = {GRPC_CODE_NAMES[error.code]} desc = {error.message}"
        if reason:
            self._send_response(-1, created=True, canceled=True, cancel_reason=reason)
            return
        watch_id = create.watch_id or next(
            watch_id for watch_id in self._ids if watch_id not in self.watchers
        )
        start_revision = create.start_revision or self._header.revision + 1
        spec = pb.WatchCreateRequest(key=create.key, range_end=create.range_end)
        spec.prev_kv = create.prev_kv
        spec.filters.extend(
            event_filter for event_filter in _EVENT_FILTERS if event_filter in create.filters
        )
        request = spec.SerializeToString()
        watcher = ProxyWatcher(
            self, watch_id, FeedSpec(request, self._user), start_revision, create.progress_notify
        )
        watcher.reserved_bytes = WATCHER_MEMORY_BYTES + len(request)
        if not self._coalescer.find_joinable_feeds(watcher):
            watcher.reserved_bytes += FEED_MEMORY_BYTES + 3 * len(request)
        try:
            self.call.memory.add(watcher.reserved_bytes)
        except errors.MemoryBudgetExhausted as error:
            self._send_response(-1, created=True, canceled=True, cancel_reason=error.message)
            return
        self.watchers[watch_id] = watcher
        self._coalescer.attach_watchers(watcher)
        self._send_response(watch_id, created=True)

    def _get_rejection_reason(self, create: pb.WatchCreateRequest) -> str:
        if create.start_revision < 0:
            return errors.Compacted.message
        if create.range_end not in (b"", b"\0") and create.key >= create.range_end:
            return EMPTY_RANGE_REASON
        return DUPLICATE_ID_REASON if create.watch_id and create.watch_id in self.watchers else ""

    async def _handle_cancel_or_progress(self, request: pb.WatchRequest) -> None:
        if request.HasField("cancel_request"):
            self.cancel_watcher(request.cancel_request.watch_id)
        elif request.HasField("progress_request"):
            with suppress(TimeoutError):
                async with asyncio.timeout(PROGRESS_TIMEOUT_SECONDS):
                    await self._report_progress()

    async def _report_progress(self) -> None:
        """Respond once all watchers have all events up to the current revision. Like a member,
        do not respond if one of them is waiting for its client, or starts in the future."""
        watchers = self.watchers.values()
        with suppress(RpcError):  # the token has expired, so rely on the feeds
            self._header = pb.TxnResponse.FromString(await self._start_access_check()).header
        while watchers and not self.paused:
            # Clients resume after this revision, so it must not be before an event they have.
            self._header.revision = revision = max(self._header.revision, self._last_event_revision)
            if any(watcher.start_revision > revision + 1 for watcher in watchers):
                return
            lagging_feeds = {
                w.feed
                for w in watchers
                if w.feed and max(w.start_revision, w.feed.next_revision) <= revision
            }
            if not lagging_feeds:
                self._send_response(-1)
                return
            await asyncio.gather(*(feed.request_progress() for feed in lagging_feeds))

    def cancel_watcher(self, watch_id: int, compact_revision: int = 0, reason: str = "") -> None:
        """Stop a watcher, and notify its client. As on a member, an unknown ID is ignored, and the
        ID of a compacted watch stays in use until the client cancels it."""
        if (watcher := self.watchers.get(watch_id)) is None:
            return
        if compact_revision:
            self._coalescer.detach_watcher(watcher)
        else:
            self._remove_watcher(self.watchers.pop(watch_id))
        self._send_response(
            watch_id, canceled=True, compact_revision=compact_revision, cancel_reason=reason
        )

    def send_events(
        self, watcher: ProxyWatcher, response: pb.WatchResponse, encoded: bytes
    ) -> None:
        """Send the events of a feed's response that the watcher needs."""
        events = response.events
        self._last_event_revision = max(self._last_event_revision, events[-1].kv.mod_revision)
        if watcher.start_revision > events[0].kv.mod_revision:
            needed = [event for event in events if event.kv.mod_revision >= watcher.start_revision]
            encoded = pb.WatchResponse(header=response.header, events=needed).SerializeToString()
        self.call.send(encoded + encode_watch_id(watcher.id))

    def _send_response(self, watch_id: int, **fields: Any) -> None:
        response = pb.WatchResponse(header=self._header, watch_id=watch_id, **fields)
        self.call.send(response.SerializeToString())


def _encode_access_check(*watches: pb.WatchCreateRequest) -> bytes:
    """Return a transaction that needs the same permissions as the watches. Members check both of
    its branches, but the one with the reads never runs."""
    check = pb.TxnRequest()
    for watch in watches:
        read = pb.RangeRequest(key=watch.key, range_end=watch.range_end, serializable=True)
        check.failure.add(request_range=read)
    return check.SerializeToString()
