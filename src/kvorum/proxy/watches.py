"""Merges identical watches, so that the cluster serves each of them only once.

A feed is a watch in the cluster, and a watcher (`Recipient`) is a client's. Both know the first
revision that they still need, so a watcher can join any feed that has not passed it. No events are
stored: a watcher whose client is too slow leaves its feed, and later joins or starts another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from time import monotonic
from typing import Any, Final

from kvorum.client.errors import is_passing
from kvorum.client.methods import TXN, WATCH
from kvorum.common import errors
from kvorum.common.errors import Code
from kvorum.common.h2.client.calls import StreamCall
from kvorum.common.h2.client.connection import Metadata
from kvorum.common.h2.core.status import RpcError
from kvorum.common.h2.server import Call
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.telemetry import GRPC_CODES
from kvorum.member.mvcc.watch.stream import DUPLICATE_ID, EMPTY_RANGE
from kvorum.member.mvcc.watch.wire import watch_id_field
from kvorum.proxy import namespace
from kvorum.proxy.messages import Rewriter, parts
from kvorum.proxy.shared_calls import SharedCalls
from kvorum.proxy.upstream import (
    LEADERLESS_SECONDS,
    NEEDS_LEADER,
    NO_LEADER,
    RETRY_SECONDS,
    Upstream,
)

BACKLOG: Final = 1 << 20
"""Unsent bytes at which a call's watchers leave their feeds. Each watcher adds a KiB to it."""
WATCHER_MEMORY: Final = 512
FEED_MEMORY: Final = 12288
"""The bytes for a watcher, and for a feed with its task and stream, without their keys."""
STEP_WATCHERS: Final = 100
"""How many watchers of a call that has ended are removed per turn of the event loop."""
PROGRESS_SECONDS: Final = 0.5
"""How long to wait for progress. Members ignore the request while a watch catches up."""
_LANE: Final = "watches"
"""A watch may replay much history, so watches share no connection with other calls."""
_FILTERS: Final = (pb.WatchCreateRequest.NOPUT, pb.WatchCreateRequest.NODELETE)
_PROGRESS: Final = pb.WatchRequest(progress_request=pb.WatchProgressRequest()).SerializeToString()


class Watches:
    """All feeds, by their subject: the encoded request without the options that may differ."""

    def __init__(self, upstream: Upstream, prefix: bytes, rewriter: Rewriter) -> None:
        self.upstream = upstream
        self.prefix = prefix
        self.rewriter = rewriter
        self.feeds: dict[bytes, list[WatchFeed]] = {}
        self.feed_count = self.joined = self.merged_events = 0
        self.checks = SharedCalls(pause=0)
        self.needing_leader: set[Call] = set()
        upstream.on_leaderless = self.end_calls_needing_leader

    def end_calls_needing_leader(self) -> None:
        for call in list(self.needing_leader):
            call.abandon(Code.UNAVAILABLE, NO_LEADER)

    def join(self, *watchers: Recipient) -> None:
        """Move each watcher to the newest feed that has not passed its start, or to a new feed."""
        for watcher in watchers:
            self.leave(watcher)
        for watcher in sorted(watchers, key=lambda watcher: watcher.start):
            feed = max(self.usable_feeds(watcher), key=lambda one: one.next, default=None)
            watcher.feed = feed = feed or WatchFeed(self, watcher.subject, watcher.start)
            feed.watchers[watcher] = None
            self.joined += 1

    def usable_feeds(self, watcher: Recipient) -> list[WatchFeed]:
        return [feed for feed in self.feeds.get(watcher.subject, ()) if feed.next <= watcher.start]

    def leave(self, watcher: Recipient) -> None:
        """Remove a watcher from its feed, if it has one. A feed ends with its last watcher."""
        feed, watcher.feed = watcher.feed, None
        if feed is not None:
            watcher.start = max(watcher.start, feed.next)
            del feed.watchers[watcher]
            self.joined -= 1
            if not feed.watchers:
                feed.close()


@dataclass(eq=False, slots=True)
class Recipient:
    """A client's watch. It needs the events from ``start``, or from where its feed is."""

    owner: WatchCall
    id: int
    subject: bytes
    start: int
    wants_progress: bool
    feed: WatchFeed | None = None
    memory: int = 0
    """The bytes that it has in the memory budget."""


class WatchFeed:
    """A watch in the cluster. It has delivered all events before the revision ``next``, and
    continues from there on another member after a failure."""

    def __init__(self, hub: Watches, subject: bytes, start: int) -> None:
        self.next = start
        self.watchers: dict[Recipient, None] = {}
        self._hub, self._subject = hub, subject
        self._stream: StreamCall | None = None
        self._changed = asyncio.Event()
        self._task = asyncio.create_task(self._run())
        hub.feeds.setdefault(subject, []).append(self)
        hub.feed_count += 1

    def close(self) -> None:
        self._task.cancel()
        self._changed.set()
        self._hub.feed_count -= 1
        self._hub.feeds[self._subject].remove(self)
        if not self._hub.feeds[self._subject]:
            del self._hub.feeds[self._subject]

    def poll(self) -> Awaitable[bool]:
        """Ask the member for its progress. The result waits for any response, or the feed's end."""
        self._changed.clear()
        if self._stream is not None:
            self._stream.rpc.send(_PROGRESS)
        return self._changed.wait()

    async def _run(self) -> None:
        working = monotonic()
        while self.watchers:
            create = pb.WatchCreateRequest.FromString(self._subject)
            create.start_revision, create.progress_notify = self.next, True
            request = pb.WatchRequest(create_request=create).SerializeToString()
            # Each watcher's permission was checked. The newest one has the freshest token.
            newest = next(reversed(self.watchers)).owner.metadata
            metadata = tuple(one for one in newest if one != NEEDS_LEADER)
            try:
                self._stream, raw = await self._hub.upstream.open(
                    WATCH.path, request, metadata, lane=_LANE
                )
                try:
                    while raw and self._take(await self._decode(raw)):
                        raw = await self._stream.recv() or b""
                finally:
                    self._stream.cancel()
                    working = monotonic()
            except RpcError as error:
                if not is_passing(error):
                    self._end_calls(error.code, error.message)
                elif monotonic() - working > LEADERLESS_SECONDS:
                    for owner in {watcher.owner for watcher in self.watchers}:
                        if NEEDS_LEADER in owner.metadata:
                            owner.call.abandon(Code.UNAVAILABLE, NO_LEADER)
            await asyncio.sleep(RETRY_SECONDS)

    async def _decode(self, raw: bytes) -> pb.WatchResponse:
        response, hub = pb.WatchResponse.FromString(raw), self._hub
        if hub.prefix:
            remove = partial(namespace.remove_prefix, hub.prefix)
            await hub.rewriter.rewrite(parts(response), remove, hub)
        return response

    def _end_calls(self, code: int, text: str) -> None:
        for owner in {watcher.owner for watcher in self.watchers}:
            owner.call.abandon(code, text)

    def _take(self, response: pb.WatchResponse) -> bool:
        """Pass on a response of the member. Return whether more are needed."""
        self._changed.set()
        if response.compact_revision:
            for watcher in list(self.watchers):
                if max(watcher.start, self.next) < response.compact_revision:
                    watcher.owner.end(watcher.id, response.compact_revision)
            self._hub.join(*self.watchers)
        elif response.canceled:
            # Usually, the token has expired. The clients continue with their own new ones.
            self._end_calls(Code.UNAVAILABLE, f"the watch was ended: {response.cancel_reason}")
        elif not response.created:
            self._deliver(response)
        return bool(self.watchers)

    def _deliver(self, response: pb.WatchResponse) -> None:
        hub, before, events = self._hub, self.next, response.events
        last = events[-1].kv.mod_revision if events else response.header.revision
        asked_for, response.watch_id = response.watch_id == -1, 0
        encoded = response.SerializeToString()
        hub.merged_events += len(events) * (len(self.watchers) - 1)
        # A member that lags behind the previous one must not move clients back.
        is_notice = not (events or asked_for) and before <= last + 1
        for watcher in list(self.watchers):
            owner = watcher.owner
            is_behind = owner.call.backlog > BACKLOG + (len(owner.watchers) << 10)
            if is_behind or not owner.call.has_room(len(encoded)):
                hub.leave(watcher)
                owner.waiting[watcher] = None
            elif events and watcher.start <= last:
                owner.send_events(watcher, response, encoded)
            elif is_notice and watcher.wants_progress and watcher.start <= last + 1:
                owner.call.send(encoded + watch_id_field(watcher.id))
        self.next = max(before, last + 1)
        # A feed that has caught up with another one is no longer needed.
        others = (feed for feed in hub.feeds.get(self._subject, ()) if feed is not self)
        if any(before < feed.next <= self.next for feed in others):
            hub.join(*self.watchers)


class WatchCall:
    """The watchers of one call. ``waiting`` contains those that have no feed."""

    def __init__(self, hub: Watches, call: Call, metadata: Metadata) -> None:
        self.call, self.metadata = call, metadata
        self.watchers: dict[int, Recipient] = {}
        self.waiting: dict[Recipient, None] = {}
        self._hub = hub
        self._header = pb.ResponseHeader()
        self._ids = count()
        self._last_event = 1
        if NEEDS_LEADER in metadata:
            hub.needing_leader.add(call)

    def close(self) -> None:
        """Remove the watchers of a call that has ended, in steps."""
        self._hub.needing_leader.discard(self.call)
        for _ in range(min(STEP_WATCHERS, len(self.watchers))):
            self._remove(self.watchers.popitem()[1])
        if self.watchers:
            asyncio.get_running_loop().call_soon(self.close)

    def _remove(self, watcher: Recipient) -> None:
        self._hub.leave(watcher)
        self.waiting.pop(watcher, None)
        self.call.release(watcher.memory)

    def resume(self) -> None:
        self._hub.join(*self.waiting)
        self.waiting.clear()

    def receive(self, message: bytes) -> Callable[[], Awaitable[None]]:
        """Start what a request needs from the cluster, and return the function that finishes it."""
        request = pb.WatchRequest.FromString(message)
        if not request.HasField("create_request"):
            return partial(self._control, request)
        create = request.create_request
        create.key = create.key or b"\0"
        namespace.add_prefix(self._hub.prefix, create)
        read = pb.RangeRequest(key=create.key, range_end=create.range_end, serializable=True)
        return partial(self._create, create, self._check(pb.RequestOp(request_range=read)))

    def _check(self, *reads: pb.RequestOp) -> Callable[[], Awaitable[bytes]]:
        """Ask for the current revision, and whether the reads are allowed. Members check both
        branches of a transaction, but never execute this one."""
        check = pb.TxnRequest(failure=reads).SerializeToString()
        ask = partial(
            self._hub.upstream.ask, TXN.path, check, self.metadata, is_read=True, lane=_LANE
        )
        return self._hub.checks.join((check, self.metadata), ask)

    async def _create(self, create: Any, check: Callable[[], Awaitable[bytes]]) -> None:
        try:
            self._header = pb.TxnResponse.FromString(await check()).header
            reason = self._refusal(create)
        except RpcError as error:
            if error.code == Code.UNAVAILABLE:
                raise
            # This is how a member puts it. etcd's client logs in again only after this form.
            reason = f"rpc error: code = {GRPC_CODES[error.code]} desc = {error.message}"
        if reason:
            self._reply(-1, created=True, canceled=True, cancel_reason=reason)
            return
        id = create.watch_id or next(id for id in self._ids if id not in self.watchers)
        start = create.start_revision or self._header.revision + 1
        subject = pb.WatchCreateRequest(key=create.key, range_end=create.range_end)
        subject.prev_kv = create.prev_kv
        subject.filters.extend(one for one in _FILTERS if one in create.filters)
        watcher = Recipient(self, id, subject.SerializeToString(), start, create.progress_notify)
        watcher.memory = WATCHER_MEMORY + len(watcher.subject)
        if not self._hub.usable_feeds(watcher):
            watcher.memory += FEED_MEMORY + 3 * len(watcher.subject)
        try:
            self.call.retain(watcher.memory)
        except errors.MemoryBudgetExhausted as error:
            self._reply(-1, created=True, canceled=True, cancel_reason=error.message)
            return
        self.watchers[id] = watcher
        self._hub.join(watcher)
        self._reply(id, created=True)

    def _refusal(self, create: pb.WatchCreateRequest) -> str:
        if create.start_revision < 0:
            return errors.Compacted.message
        if create.range_end not in (b"", b"\0") and create.key >= create.range_end:
            return EMPTY_RANGE
        return DUPLICATE_ID if create.watch_id and create.watch_id in self.watchers else ""

    async def _control(self, request: pb.WatchRequest) -> None:
        if request.HasField("cancel_request"):
            self.end(request.cancel_request.watch_id)
        elif request.HasField("progress_request"):
            with suppress(TimeoutError):
                async with asyncio.timeout(PROGRESS_SECONDS):
                    await self._report_progress()

    async def _report_progress(self) -> None:
        """Respond once all watchers have all events up to the current revision. Like a member,
        do not respond if one of them is waiting for its client, or starts in the future."""
        watchers = self.watchers.values()
        with suppress(RpcError):  # the token has expired, so only the feeds can tell
            self._header = pb.TxnResponse.FromString(await self._check()()).header
        while watchers and not self.waiting:
            # Clients resume after this revision, so it must not be before an event they have.
            self._header.revision = now = max(self._header.revision, self._last_event)
            if any(watcher.start > now + 1 for watcher in watchers):
                return
            behind = {w.feed for w in watchers if w.feed and max(w.start, w.feed.next) <= now}
            if not behind:
                self._reply(-1)
                return
            await asyncio.gather(*(feed.poll() for feed in behind))

    def end(self, id: int, compact_revision: int = 0) -> None:
        """Stop a watcher, and tell its client. As on a member, an unknown ID is ignored, and the ID
        of a compacted watch stays in use until the client cancels it."""
        if (watcher := self.watchers.get(id)) is None:
            return
        if compact_revision:
            self._hub.leave(watcher)
        else:
            self._remove(self.watchers.pop(id))
        self._reply(id, canceled=True, compact_revision=compact_revision)

    def send_events(self, watcher: Recipient, response: pb.WatchResponse, encoded: bytes) -> None:
        """Send the events of a feed's response that the watcher needs."""
        events = response.events
        self._last_event = max(self._last_event, events[-1].kv.mod_revision)
        if watcher.start > events[0].kv.mod_revision:
            wanted = [event for event in events if event.kv.mod_revision >= watcher.start]
            encoded = pb.WatchResponse(header=response.header, events=wanted).SerializeToString()
        self.call.send(encoded + watch_id_field(watcher.id))

    def _reply(self, id: int, **fields: Any) -> None:
        response = pb.WatchResponse(header=self._header, watch_id=id, **fields)
        self.call.send(response.SerializeToString())
