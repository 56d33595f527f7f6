"""The hub sends every change, once and in order, to everybody who watches its key.

It is notified of changes once for each batch of applied entries. A watcher that has received
everything so far is *synced*, and gets its part of the batch immediately. If a watcher starts in
the past, or if its client does not read fast enough, it only stores the next revision that it
needs, and reads history from the store until it has caught up. Slow clients therefore cannot fill
the memory. The hub has no timers and no sockets: callers pass in the time, and responses go to a
sink as bytes.

Clients can rely on etcd's guarantees: a watch receives its events in revision order, each of them
exactly once. All events of a revision are in one response (unless the client has requested
fragments). A new watch that starts at the revision after the last one received continues where the
previous one ended.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Sequence

from kvorum._common import failpoint
from kvorum._common.errors import CorruptRecord, ResponseExceedsMemoryBudget
from kvorum._common.metrics.definitions import MvccMetrics
from kvorum._common.metrics.types import MetricRegistry
from kvorum._common.step_timer import StepTimer
from kvorum._common.types import Revision
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.store_reader import BulkDelete, KeyChange
from kvorum._member.mvcc.watch.event_batch import EncodedWatchResponse, EventBatch, PrevKvLookup
from kvorum._member.mvcc.watch.large_revision import LargeRevision
from kvorum._member.mvcc.watch.postponed_watchers import PostponedWatchers
from kvorum._member.mvcc.watch.progress_scheduler import ProgressScheduler
from kvorum._member.mvcc.watch.response_encoding import encode_cancel_body, split_into_fragments
from kvorum._member.mvcc.watch.stream import WatchStream
from kvorum._member.mvcc.watch.types import (
    FRAGMENT,
    HeaderEncoder,
    WatchAuthorizer,
    WatchID,
    WatchLimits,
    WatchSink,
    WatchStore,
)
from kvorum._member.mvcc.watch.unsynced_watchers import (
    UnsyncedWatchers,
    WatchersByRevision,
    measure_in_slices,
    read_history_slice,
)
from kvorum._member.mvcc.watch.watcher import BaseWatchStream, Watcher, WatcherSyncState
from kvorum._member.mvcc.watch.watcher_group import (
    IdenticalWatcherBucket,
    WatchedRange,
    WatcherGroup,
)

__all__ = [
    "KeyChange",
    "WatchAuthorizer",
    "WatchHub",
    "WatchID",
    "WatchLimits",
    "WatchSink",
    "WatchStore",
    "WatchStream",
]


class WatchHub:
    """All watches of a member.

    ``rev`` is the revision up to which changes have been processed. Invariant: a SYNCED watcher has
    received everything up to ``rev``, FUTURE watchers start above ``rev + 1``, and UNSYNCED
    watchers need something at or below ``rev``.

    ``streams`` contains the open streams. ``sent_total`` counts the responses with events, and
    ``event_total`` counts their events.

    Args:
        store: provides the history.
        encode_header: encodes the header field for a given revision.
        wake: called when there is work for `sync_step`, which must then be called until it returns
            False. In a member, this is `Server._schedule_watch_sync`.
        now: the initial time, on the same clock as for `send_due_progress`, in seconds.
        seed: for distributing the progress notifications randomly.
    """

    def __init__(
        self,
        store: WatchStore,
        encode_header: HeaderEncoder,
        *,
        limits: WatchLimits | None = None,
        metrics: MvccMetrics | None = None,
        wake: Callable[[], None] | None = None,
        now: float = 0.0,
        seed: int = 0,
    ) -> None:
        self.limits = limits or WatchLimits()
        self.sent_total = 0
        self.event_total = 0
        self._store = store
        self._encode_header = encode_header
        self._wake = wake
        self._now = now
        self._rng = random.Random(seed)
        self._step_bytes_left = 0  # how many more bytes may be sent in this batch or step
        self._reset()
        self._metrics = metrics or MvccMetrics(MetricRegistry())
        self._metrics.watch_streams.set_function(lambda: len(self.streams))
        self._metrics.watchers.set_function(lambda: self.watcher_total)
        self._metrics.events.set_function(lambda: self.event_total)
        self._metrics.slow_watchers.set_function(lambda: self.slow_watcher_total)

    def _reset(self) -> None:
        """Remove all watches. Changes after the store's current revision have not been sent yet."""
        self.rev = self._store.rev
        self.watcher_total = 0
        self.blocked_total = 0
        self.streams: set[WatchStream] = set()
        self._sync_scheduled = False
        self._lost_records: set[bytes] = set()
        self._new_slices = 0.0  # how much history has been added since the last `sync_step`
        self._synced = WatcherGroup()
        self._future = WatchersByRevision()
        self._unsynced = UnsyncedWatchers()
        self.postponed = PostponedWatchers(self._store)
        self._large: LargeRevision | None = None
        self._slow_revs: set[int] = set()  # see `EventBatch`; each will be a `LargeRevision`
        self._ready: deque[BaseWatchStream] = deque()
        self._closing: deque[WatchStream] = deque()
        self._progress = ProgressScheduler(self.limits.progress_interval, self._rng)

    @property
    def slow_watcher_total(self) -> int:
        """The number of watchers that are behind, because they read history or their sink is
        full."""
        return self._unsynced.size + self.blocked_total

    def open_stream(self, sink: WatchSink, authorize: WatchAuthorizer | None = None) -> WatchStream:
        """Open a stream for one Watch call. ``authorize`` decides what its client can watch."""
        stream = WatchStream(self, sink, authorize)
        self.streams.add(stream)
        return stream

    # Changes

    def notify(self, changes: Sequence[KeyChange], bulk_deletes: Sequence[BulkDelete] = ()) -> None:
        """Send the changes of completed transactions, in order.

        The watchers that ``bulk_deletes`` may affect read all these transactions from history.
        """
        if not changes:
            return
        first = int.from_bytes(changes[0][0][:8], "big")
        last = Revision(int.from_bytes(changes[-1][0][:8], "big"))
        assert self.rev < first <= last, f"changes of {first} to {last} come after {self.rev}"
        assert last <= self._store.rev, (last, self._store.rev)
        # Set this first, because `_assign_to_group` uses it.
        self.rev = last
        for bulk in bulk_deletes:
            self._postpone(self._synced.find_overlapping(bulk.first_key, bulk.last_key), first)
        if self._synced.size:
            self._notify_synced(changes, last)
        if self._future.size:
            self._activate_future_watchers()
        if self._sync_scheduled:
            self._new_slices += measure_in_slices(changes, self.limits)

    def _notify_synced(self, changes: Sequence[KeyChange], last: Revision) -> None:
        """Send ``changes`` to the synced watchers, and block those whose sink is full."""
        ranges = self._synced.match_changes(changes)
        if not ranges:
            return
        self._step_bytes_left = self.limits.step_bytes
        batch = self._make_event_batch(changes, last, self._get_prev_kv, self._encode_header)
        blocked: list[tuple[Watcher, int]] = []
        postponed: list[Watcher] = []
        for watched in ranges:
            positions = watched.pending
            watched.pending = []
            # Use a copy, here and in `_broadcast_responses`, because a send may close streams and
            # remove their watchers.
            for bucket in tuple(watched.buckets):
                if batch.is_exhausted(bucket.flags):
                    postponed += bucket.watchers
                    continue
                try:
                    responses = batch.get_responses(bucket.flags, positions)
                except CorruptRecordError:
                    postponed += bucket.watchers
                    continue
                if responses:
                    bucket.sent_rev = last
                    self._broadcast_responses(bucket, responses, blocked)
        # Remove these watchers only now, because doing so would disturb the loop above.
        for watcher, rev in blocked:
            if watcher.state is WatcherSyncState.SYNCED:
                self._synced.remove(watcher)
                self._block_watcher(watcher, rev)
                # If the stream is ready, the hub's limit has stopped it, and not its sink.
                if watcher.stream.ready or watcher.stream.is_full_of_postponed_events:
                    self.postponed.watchers.add(watcher)
        # These read the batch from history: in later steps, or once a previous value is repaired.
        self._postpone(postponed, batch.revision_at(0))

    def _postpone(self, watchers: list[Watcher], rev: int) -> None:
        """Make synced watchers read history from ``rev`` on."""
        for watcher in watchers:
            if watcher.state is WatcherSyncState.SYNCED:
                self._synced.remove(watcher)
                self.postponed.watchers.add(watcher)
                watcher.next_rev = rev
                self._assign_to_group(watcher)

    def _make_event_batch(
        self,
        changes: Sequence[KeyChange],
        last: Revision,
        get_prev_kv: PrevKvLookup,
        encode_header: HeaderEncoder,
    ) -> EventBatch:
        """Create a batch of events from ``changes``. ``get_prev_kv`` finds the records before
        them."""
        return EventBatch(
            changes, last, encode_header=encode_header, get_prev_kv=get_prev_kv, limits=self.limits
        )

    def _get_prev_kv(self, change: KeyChange) -> bytes | None:
        """Return the record at the revision before the change, as in etcd.

        If one transaction changes a key twice, both changes have the same previous record.
        """
        prev_rev = change[3]
        if prev_rev is None:
            return None
        if prev_rev[:8] == change[0][:8]:
            return self._get_prev_kv_from_history(change)
        return self._store.kv_by_rev(prev_rev)

    def _broadcast_responses(
        self,
        bucket: IdenticalWatcherBucket,
        responses: list[EncodedWatchResponse],
        blocked: list[tuple[Watcher, int]],
    ) -> None:
        """Send responses to all watchers in a bucket.

        Watchers whose sink is full are added to ``blocked``, with the first revision that they did
        not receive.
        """
        watchers = tuple(bucket.watchers)
        # In these rare cases, each watcher may receive a different part of the responses.
        response = responses[0]
        has_failpoint = failpoint.active and failpoint.any_enabled("beforeSendWatchResponse")
        if len(responses) > 1 or not response.events or bucket.flags & FRAGMENT or has_failpoint:
            for watcher in watchers:
                unsent = self._send_responses(watcher, responses)
                if unsent is not None:
                    blocked.append((watcher, unsent.first_rev))
            return
        already_blocked, size = len(blocked), len(response.header) + response.size
        for watcher in watchers:
            if self._step_bytes_left > 0 and watcher.writable(size):
                self._step_bytes_left -= size
                watcher.send(response.encode(watcher.id_field))
            else:
                blocked.append((watcher, response.first_rev))
        # All watchers received the response, except those just added to ``blocked``.
        sent = len(watchers) - len(blocked) + already_blocked
        self.sent_total += sent
        self.event_total += sent * len(response.events)

    def _send_responses(
        self, watcher: Watcher, responses: list[EncodedWatchResponse]
    ) -> EncodedWatchResponse | None:
        """Send responses until the sink is full, or this step has sent enough.

        Return the first one that was not sent, or None.
        """
        for response in responses:
            if response.is_too_large and watcher.writable(0):
                self._cancel_at(watcher, response.first_rev, ResponseExceedsMemoryBudget.message)
                return response
            size = response.size
            if not size or self._step_bytes_left <= 0 or not watcher.writable(size):
                return response
            # A delayed response is treated like one that the sink refused, and is read from history
            # again.
            if failpoint.active and watcher.stream.should_delay_for_failpoint():
                return response
            self._step_bytes_left -= size
            if watcher.flags & FRAGMENT:
                header = response.header + watcher.id_field
                for fragment in split_into_fragments(
                    header, response.events, self.limits.fragment_bytes
                ):
                    watcher.send(fragment)
            else:
                watcher.send(response.encode(watcher.id_field))
            self.sent_total += 1
            self.event_total += response.event_count
        return None

    def _cancel_at(self, watcher: Watcher, rev: int, reason: str) -> None:
        """End a watch whose events at this revision cannot be sent. Clients know how to recover
        from a compaction, so it looks like one."""
        if watcher.state not in (WatcherSyncState.SYNCED, WatcherSyncState.UNSYNCED):
            return  # a send has closed its stream
        self._remove_from_group(watcher)
        watcher.set_state(WatcherSyncState.COMPACTED)
        self._unregister_watcher(watcher)
        body = encode_cancel_body(compact_rev=Revision(rev + 1), reason=reason)
        watcher.send(self._encode_header(Revision(0)) + watcher.id_field + body)

    # Where watchers are stored

    def add_watcher(self, watcher: Watcher, start_rev: int, *, progress_notify: bool) -> None:
        """Add a new watcher that needs everything from revision ``start_rev`` on.

        0 means the revision after the store's. With ``progress_notify``, it receives progress
        notifications.
        """
        assert start_rev >= 0, start_rev
        self.watcher_total += 1
        # The client is told the store's revision, which may be ahead of the hub's.
        watcher.next_rev = start_rev or self._store.rev + 1
        self._assign_to_group(watcher)
        if progress_notify:
            watcher.progress_rev = self.rev
            self._progress.add(watcher, self._now)

    def _assign_to_group(self, watcher: Watcher) -> None:
        """Add a watcher to the synced, future or unsynced group, depending on its ``next_rev``.

        It must not be in any of these groups yet.
        """
        # A difference of 1 means that it needs the next revision.
        ahead = watcher.next_rev - self.rev
        if ahead == 1:
            watcher.set_state(WatcherSyncState.SYNCED)
            self._synced.add(watcher)
            self.postponed.watchers.discard(watcher)
        elif ahead > 1:
            watcher.set_state(WatcherSyncState.FUTURE)
            self._future.add(watcher)
        else:
            watcher.set_state(WatcherSyncState.UNSYNCED)
            self._unsynced.add(watcher)
            self._schedule_sync()

    def _block_watcher(self, watcher: Watcher, next_rev: int) -> None:
        """Make a watcher wait until its sink is writable. It will then continue at ``next_rev``."""
        watcher.next_rev = next_rev
        watcher.set_state(WatcherSyncState.BLOCKED)
        stream = watcher.stream
        stream.blocked[watcher] = None
        self.blocked_total += 1
        # If the hub's own limit stopped the send, the sink will never call back to resume the
        # stream.
        if not (stream.ready or stream.is_delayed_by_failpoint) and stream.writable(0):
            self.resume_stream(stream)

    def _activate_future_watchers(self) -> None:
        """Move the watchers whose first revision has been reached, or is the next one."""
        due = self._future.find_in_range(0, self.rev + 1, limit=self._future.size)
        for watcher in due:
            self._future.remove(watcher)
            self._assign_to_group(watcher)

    def remove_watcher(self, watcher: Watcher) -> None:
        """Remove a watcher, wherever it is stored."""
        self._remove_from_group(watcher)
        # A COMPACTED watcher has already been subtracted from the total.
        if watcher.state is not WatcherSyncState.COMPACTED:
            self._unregister_watcher(watcher)
        watcher.set_state(WatcherSyncState.CLOSED)

    def remove_stream(self, stream: WatchStream) -> None:
        """Remove a stream that was closed. If it has many watchers, `sync_step` removes the rest,
        and until then, its sink may still be sent events."""
        self.streams.discard(stream)
        self._remove_watcher_batch(stream)
        if stream.watchers:
            self._closing.append(stream)
            self._schedule_sync()

    def _remove_watcher_batch(self, stream: WatchStream) -> None:
        for _ in range(min(len(stream.watchers), self.limits.closing_watchers)):
            self.remove_watcher(stream.watchers.popitem()[1])

    def _remove_from_group(self, watcher: Watcher) -> None:
        """Remove a watcher from the group that corresponds to its state."""
        state = watcher.state
        if state is WatcherSyncState.SYNCED:
            self._synced.remove(watcher)
        elif state is WatcherSyncState.FUTURE:
            self._future.remove(watcher)
        elif state is WatcherSyncState.UNSYNCED:
            self._unsynced.remove(watcher)
        elif state is WatcherSyncState.BLOCKED:
            del watcher.stream.blocked[watcher]
            self.blocked_total -= 1

    def _unregister_watcher(self, watcher: Watcher) -> None:
        """Subtract a watcher from the total, and stop its progress notifications."""
        self.watcher_total -= 1
        self.postponed.watchers.discard(watcher)
        if watcher.progress_queue >= 0:
            self._progress.remove(watcher)

    def abort_all_streams(self) -> None:
        """End all streams after an exception.

        It is unknown what each of them has received. Their clients will request what they are
        missing.
        """
        streams = self.streams
        self._reset()
        for stream in streams:
            stream.abort()

    def restore(self) -> None:
        """Continue with the store's new content, after a snapshot from the leader has replaced the
        old one.

        Watchers that were synced must read the history in between.
        """
        last, self.rev = self.rev, self._store.rev
        self._large = None
        for watcher in self._synced.watchers():
            self._synced.remove(watcher)
            # This was not updated while the watcher was synced.
            watcher.next_rev = last + 1
            self._assign_to_group(watcher)
        for watcher in self._unsynced.group.watchers():
            self._unsynced.remove(watcher)
            self._assign_to_group(watcher)
        self._activate_future_watchers()

    # Catching up

    def resume_stream(self, stream: BaseWatchStream) -> None:
        """Let the blocked watchers of a stream continue, because its sink is writable again."""
        if not stream.ready:
            stream.ready = True
            self._ready.append(stream)
            self._schedule_sync()

    def _schedule_sync(self) -> None:
        """Notify the owner that `sync_step` has work to do, unless it already knows."""
        if not self._sync_scheduled:
            self._sync_scheduled = True
            if self._wake is not None:
                self._wake()

    def sync_step(self) -> bool:
        """Do a limited part of the work of catching up. Return whether there is more to do now.

        After a CorruptRecordError, no watcher has missed anything, and the step can be repeated.
        """
        if self._closing:
            self._remove_watcher_batch(self._closing[0])
            if not self._closing[0].watchers:
                self._closing.popleft()
        self._unblock_watchers()
        self._sync_unsynced()
        if not self._unsynced.size:
            self._lost_records.clear()  # a later watcher may find them repaired
        self._sync_scheduled = bool(self._unsynced.size or self._ready or self._closing)
        if not self._sync_scheduled:
            self._slow_revs.clear()
        return self._sync_scheduled

    def give_up_on(self, revisions: Sequence[bytes]) -> None:
        """Have `sync_step` end the watches that need these records, which cannot be repaired."""
        self._lost_records.update(revisions)

    def _sync_unsynced(self) -> None:
        """Read about twice as much history as was added since the last step, and at least one
        slice. With a fixed amount, watchers could never catch up with large batches of writes."""
        slices_left = min(1 + 2 * self._new_slices, float(self.limits.step_slices))
        self._new_slices = 0.0
        self._step_bytes_left = self.limits.step_bytes
        timer = StepTimer()
        while self._unsynced.size and slices_left >= 1 and self._step_bytes_left > 0:
            # These come first, because their history may have gaps.
            compacted = self.postponed.find_compacted(self._unsynced, self.limits.slice_watchers)
            if compacted:
                self._cancel_compacted(compacted)
                return
            slices_left -= self._catch_up_unsynced()
            if timer.is_over():
                return

    def _unblock_watchers(self) -> None:
        """Let blocked watchers of the ready streams continue, a few of each stream at a time."""
        budget = self.limits.slice_watchers
        for _ in range(len(self._ready)):
            if budget <= 0:
                return
            stream = self._ready.popleft()
            count = min(budget, self.limits.unblock_watchers, len(stream.blocked))
            for _ in range(count):
                watcher, _none = stream.blocked.popitem(last=False)
                self.blocked_total -= 1
                # The watcher has missed everything sent since it was blocked, so it usually has to
                # read history first.
                self._assign_to_group(watcher)
            budget -= count
            stream.ready = (
                bool(stream.blocked) and stream.writable(0) and not stream.is_delayed_by_failpoint
            )
            if stream.ready:
                self._ready.append(stream)

    def _cancel_compacted(self, watchers: list[Watcher]) -> None:
        """End these watches, whose next revision is compacted.

        As in etcd, the response contains no reason, and no revision in its header. The ID remains
        in use until the client also cancels the watch.
        """
        compact_rev = self._store.compact_rev
        header, body = self._encode_header(Revision(0)), encode_cancel_body(compact_rev=compact_rev)
        for watcher in watchers:
            # A send to another watcher may have closed this watcher's stream.
            if watcher.state is not WatcherSyncState.UNSYNCED:
                continue
            self._unsynced.remove(watcher)
            if watcher.writable(0):
                watcher.set_state(WatcherSyncState.COMPACTED)
                self._unregister_watcher(watcher)
                watcher.send(header + watcher.id_field + body)
            else:
                self._block_watcher(watcher, watcher.next_rev)

    def _catch_up_unsynced(self) -> float:
        """Read a slice of history, and send it to the watchers whose next revision is in it.

        Return the cost in slices, which is above 1 for a huge revision or many overlapping ranges.
        """
        unsynced, limits = self._unsynced, self.limits
        first = Revision(unsynced.choose_start_revision(self.rev, limits.slice_changes))
        large = self._large
        if large is not None and (first == large.rev or first in large.queued_revs):
            return self._continue_large_revision(large)
        try:
            history = self._store.history(first, self.rev)
            changes, last = read_history_slice(history, self.rev, limits)
        except CorruptRecordError as error:
            # The record's key is unknown, so any watcher may need it.
            lost = min(max(first, int.from_bytes(error.revisions[0][:8], "big")), self.rev)
            affected = unsynced.find_in_range(first, lost, limit=limits.slice_watchers)
            self._cancel_if_lost(error, affected, lost)
            return 1.0
        if last < first or first in self._slow_revs:
            if self._large is None:
                self._slow_revs.discard(first)
                waiting = unsynced.find_in_range(first, first, limit=unsynced.size)
                self._large = LargeRevision(first, waiting, limits)
            else:
                self._large.queued_revs.add(first)
            return float(limits.step_slices)
        watchers = unsynced.find_in_range(first, last, limit=limits.slice_watchers)
        # As in etcd, old events have the current revision in their header. It shows how far the
        # client is behind, not which revision it has reached. Only progress notifications show the
        # latter.
        header = self._encode_header(self.rev)
        batch = self._make_event_batch(
            changes, last, self._get_prev_kv_from_history, lambda _: header
        )
        matched = unsynced.group.match_changes(changes)
        matches = sum(len(watched.pending) for watched in matched)
        try:
            for watcher in watchers:
                # A send to another watcher may have closed this watcher's stream.
                if watcher.state is WatcherSyncState.UNSYNCED:
                    try:
                        self._catch_up_watcher(watcher, batch)
                    except CorruptRecordError as error:  # a previous value
                        self._cancel_if_lost(error, [watcher], last)
                if self._step_bytes_left <= 0 or batch.is_exhausted(watcher.flags):
                    break
            self._slow_revs |= batch.slow_revs
            # Encoding takes time even if the sinks were full and nothing was sent.
            self._step_bytes_left -= batch.encoded_bytes
        finally:
            for watched in matched:
                watched.pending = []
        return max(1.0, measure_in_slices(changes, limits), matches / limits.slice_matches)

    def _continue_large_revision(self, large: LargeRevision) -> float:
        """Encode another slice of a large revision, or send the result. Return the cost."""
        unsynced, rev = self._unsynced, large.rev
        if rev < self._store.intact_rev or not unsynced.find_in_range(rev, rev, limit=1):
            self._large = None
        elif not large.is_complete:
            self._encode_next_slice(large)
        else:
            waiting = unsynced.find_in_range(rev, rev, limit=unsynced.size)
            ready = [watcher for watcher in waiting if large.find_response(watcher)]
            if not ready:
                self._large = None  # the others get a new pass
            for watcher in ready[: self.limits.slice_watchers]:
                if self._step_bytes_left > 0 and watcher.state is WatcherSyncState.UNSYNCED:
                    response = large.find_response(watcher)
                    assert response is not None
                    response.header = response.header or self._encode_header(self.rev)
                    has_events = bool(response.events) or response.is_too_large
                    self._send_history(watcher, [response] if has_events else [], rev)
        return 1.0

    def _encode_next_slice(self, large: LargeRevision) -> None:
        """After a CorruptRecordError, this can be repeated."""
        unsynced, rev = self._unsynced, large.rev
        matched: list[WatchedRange] = []
        parts: list[tuple[IdenticalWatcherBucket, EncodedWatchResponse]] = []
        bucket: IdenticalWatcherBucket | None = None
        try:
            changes = large.read_slice(self._store.history(rev, rev, large.position))
            batch = self._make_event_batch(
                changes, rev, self._get_prev_kv_from_history, self._encode_header
            )
            matched = unsynced.group.match_changes(changes)
            matches = sum([len(watched.pending) for watched in matched])
            for watched in matched:
                for bucket in watched.buckets:
                    if bucket in large.responses and not large.responses[bucket].is_too_large:
                        if len(changes) > 1 and batch.is_late():
                            large.shorten_slice(changes)
                            return
                        for part in batch.get_responses(bucket.flags, watched.pending):
                            parts.append((bucket, part))
            if batch.slow_revs:
                large.shorten_slice(changes)
                return
        except CorruptRecordError as error:
            waiting = unsynced.find_in_range(rev, rev, limit=unsynced.size)
            affected = [w for w in waiting if bucket is None or w.bucket is bucket]
            self._cancel_if_lost(error, affected, rev)
            if bucket is not None:
                del large.responses[bucket]
            return
        finally:
            for watched in matched:
                watched.pending = []
        for bucket, part in parts:
            large.add(bucket, part)
        large.advance(changes, matches)

    def _cancel_if_lost(self, error: CorruptRecordError, watchers: list[Watcher], rev: int) -> None:
        """End these watches if the record that they need is lost. Otherwise, raise ``error``."""
        if self._lost_records.isdisjoint(error.revisions):
            raise error
        for watcher in watchers:
            self._cancel_at(watcher, rev, CorruptRecord.message)

    def _get_prev_kv_from_history(self, change: KeyChange) -> bytes | None:
        """Like `_get_prev_kv`, for a change from history, which does not contain the previous
        revision."""
        prev_rev = Revision(int.from_bytes(change[0][:8], "big") - 1)
        if prev_rev < self.postponed.oldest_readable_rev:
            return None
        return self._store.kv_at(change[1], prev_rev)

    def _catch_up_watcher(self, watcher: Watcher, batch: EventBatch) -> None:
        """Send an unsynced watcher its events from a slice of history.

        It continues after the slice.
        """
        assert watcher.bucket is not None, f"watch {watcher.id} is in no group"
        assert watcher.next_rev <= batch.last_rev, (watcher.next_rev, batch.last_rev)
        positions = watcher.bucket.watched_range.pending
        positions = positions[bisect_left(positions, watcher.next_rev, key=batch.revision_at) :]
        responses = batch.get_responses(watcher.flags, positions) if positions else []
        self._send_history(watcher, responses, batch.last_rev)

    def _send_history(
        self, watcher: Watcher, responses: list[EncodedWatchResponse], last_rev: int
    ) -> None:
        """Send an unsynced watcher all its events up to ``last_rev``."""
        unsent = self._send_responses(watcher, responses)
        if watcher.state is not WatcherSyncState.UNSYNCED:  # the send has closed its stream
            return
        if responses and responses[0] is not unsent:
            watcher.received_history = True
            if watcher in self.postponed.watchers and not watcher.writable(0):
                watcher.stream.is_full_of_postponed_events = True
        if unsent is not None:
            self._unsynced.remove(watcher)
            self._block_watcher(watcher, unsent.first_rev)
        elif last_rev < self.rev:
            self._unsynced.advance(watcher, last_rev + 1)
        else:
            self._unsynced.remove(watcher)
            watcher.next_rev = last_rev + 1
            self._assign_to_group(watcher)

    # Progress

    def encode_reply_header(self) -> bytes:
        """Return the encoded header field for a reply to a request."""
        return self._encode_header(self._store.rev)

    def encode_progress_header(self) -> bytes:
        """Return the encoded header field for a progress notification.

        It contains the revision up to which a synced watcher has received everything.
        """
        return self._encode_header(self.rev)

    def send_due_progress(self, now: float) -> float:
        """Send the progress notifications that are due.

        Return after how many seconds to call this again. Each call sends a limited number of them.
        As in etcd, watchers that have received events since their last notification was due are
        skipped.
        """
        self._now = now
        if not self.slow_watcher_total:
            self._large = None  # here, because this is called even if nobody catches up
        limits = self.limits
        due = self._progress.take_due(now, limits.progress_per_tick)
        for watcher in due:
            bucket = watcher.bucket
            if watcher.state is WatcherSyncState.SYNCED and bucket is not None:
                is_idle = not watcher.received_history and bucket.sent_rev <= watcher.progress_rev
                if is_idle and watcher.writable(0):
                    watcher.send(self.encode_progress_header() + watcher.id_field)
            # Events sent from now on count for the next notification.
            watcher.received_history = False
            watcher.progress_rev = self.rev
        if len(due) == limits.progress_per_tick:
            # The limit was reached, and more notifications may be due.
            return 0.0
        # Notifications are distributed over a tenth of the interval, so the time between ticks must
        # not be longer.
        return min(1.0, limits.progress_interval / 10)
