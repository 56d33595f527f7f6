"""The hub sends every change, once and in order, to everybody who watches its key.

It is notified of changes once for each batch of applied entries. A watcher that has received
everything so far is *synced*, and gets its part of the batch immediately. If a watcher starts in
the past, or if its client does not read fast enough, it only stores the next revision that it
needs, and reads history from the store until it has caught up. Slow clients therefore cannot fill
the memory. The hub has no clock and no sockets: callers pass in the time, and responses go to a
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

from kvorum.common import failpoint
from kvorum.common.errors import ResponseExceedsBudget
from kvorum.common.instruments import Registry
from kvorum.common.telemetry import MvccMetrics
from kvorum.common.types import Revision
from kvorum.member.backend import CorruptRecord
from kvorum.member.mvcc.reading import Change
from kvorum.member.mvcc.watch.batch import EventBatch, Previous, Response
from kvorum.member.mvcc.watch.group import Crowd, WatcherGroup
from kvorum.member.mvcc.watch.progress import ProgressClock
from kvorum.member.mvcc.watch.stream import WatchStream
from kvorum.member.mvcc.watch.sync import Laggards, Positions, read_slice
from kvorum.member.mvcc.watch.types import (
    FRAGMENT,
    CheckWatch,
    HeaderField,
    Watcher,
    WatcherState,
    WatchID,
    WatchLimits,
    WatchSink,
    WatchStore,
)
from kvorum.member.mvcc.watch.wire import cancel_tail, fragments

__all__ = [
    "Change",
    "CheckWatch",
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
        header: encodes the header field for a given revision.
        wake: called when there is work for `sync_step`, which must then be called until it returns
        False.
        now: the initial time, on the same clock as for `tick`, in seconds.
        seed: for distributing the progress notifications randomly.
    """

    def __init__(
        self,
        store: WatchStore,
        header: HeaderField,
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
        self._header = header
        self._wake = wake
        self._now = now
        self._chance = random.Random(seed)
        self._step_bytes = 0  # how many more may be sent from the current batch
        self._begin_anew()
        self._metrics = metrics or MvccMetrics(Registry())
        self._metrics.watch_streams.follow(lambda: len(self.streams))
        self._metrics.watchers.follow(lambda: self.watcher_total)
        self._metrics.events.follow(lambda: self.event_total)
        self._metrics.slow_watchers.follow(lambda: self.slow_watcher_total)

    def _begin_anew(self) -> None:
        """Remove all watches. Changes after the store's current revision have not been sent yet."""
        self.rev = self._store.rev
        self.watcher_total = 0
        self.blocked_total = 0
        self.streams: set[WatchStream] = set()
        self._owner_awake = False
        self._synced = WatcherGroup()
        self._future = Positions()
        self._laggards = Laggards()
        self._ready: deque[WatchStream] = deque()
        self._closing: deque[WatchStream] = deque()
        self._progress = ProgressClock(self.limits.progress_interval, self._chance)

    @property
    def slow_watcher_total(self) -> int:
        """The number of watchers that are behind, because they read history or their sink is
        full."""
        return self._laggards.size + self.blocked_total

    def stream(self, sink: WatchSink, check: CheckWatch | None = None) -> WatchStream:
        """Open a stream for one Watch call. ``check`` decides what its client can watch."""
        stream = WatchStream(self, sink, check)
        self.streams.add(stream)
        return stream

    # Changes

    def notify(self, changes: Sequence[Change]) -> None:
        """Send the changes of completed transactions, in order.

        Each transaction must be complete.
        """
        if not changes:
            return
        first = int.from_bytes(changes[0][0][:8], "big")
        last = Revision(int.from_bytes(changes[-1][0][:8], "big"))
        assert self.rev < first <= last, f"changes of {first} to {last} come after {self.rev}"
        assert last <= self._store.rev, (last, self._store.rev)
        # Set this first, because `_settle` uses it.
        self.rev = last
        if self._synced.size:
            self._publish(changes, last)
        if self._future.size:
            self._wake_future()

    def _publish(self, changes: Sequence[Change], last: Revision) -> None:
        """Send ``changes`` to the synced watchers, and set aside those whose sink is full."""
        spots = self._synced.match(changes)
        if not spots:
            return
        batch = self._batch(changes, last, self._previous, self._header)
        refused: list[tuple[Watcher, int]] = []
        postponed: list[Watcher] = []
        for spot in spots:
            places = spot.pending
            spot.pending = []
            # Use a copy, here and in `_deliver`, because a send may close streams and remove their
            # watchers.
            for crowd in tuple(spot.crowds):
                if batch.size > self.limits.step_bytes:
                    postponed += crowd.watchers
                    continue
                try:
                    responses = batch.responses(crowd.kind, places)
                except CorruptRecord:
                    postponed += crowd.watchers
                    continue
                if responses:
                    crowd.sent_rev = last
                    self._deliver(crowd, responses, refused)
        # Remove these watchers only now, because doing so would disturb the loop above.
        for watcher, rev in refused:
            if watcher.state is WatcherState.SYNCED:
                self._synced.remove(watcher)
                self._block(watcher, rev)
        # These read the batch from history: in later steps, or once a previous value is repaired.
        for watcher in postponed:
            if watcher.state is WatcherState.SYNCED:
                self._synced.remove(watcher)
                watcher.next_rev = batch.rev(0)
                self._settle(watcher)

    def _batch(
        self, changes: Sequence[Change], last: Revision, previous: Previous, header: HeaderField
    ) -> EventBatch:
        """Create a batch of events from ``changes``. ``previous`` finds the records before them."""
        self._step_bytes = self.limits.step_bytes
        return EventBatch(changes, last, header=header, previous=previous, limits=self.limits)

    def _previous(self, change: Change) -> bytes | None:
        """Return the record at the revision before the change, as in etcd.

        If one transaction changes a key twice, both changes have the same previous record.
        """
        before = change[3]
        if before is None:
            return None
        if before[:8] == change[0][:8]:
            return self._previous_in_history(change)
        return self._store.kv_by_rev(before)

    def _deliver(
        self, crowd: Crowd, responses: list[Response], refused: list[tuple[Watcher, int]]
    ) -> None:
        """Send responses to a whole crowd.

        Watchers whose sink is full are added to ``refused``, with the first revision that they did
        not receive.
        """
        watchers = tuple(crowd.watchers)
        # In these rare cases, each watcher may receive a different part of the responses.
        response = responses[0]
        if len(responses) > 1 or not response.events or crowd.kind & FRAGMENT or failpoint.active:
            for watcher in watchers:
                rest = self._send(watcher, responses)
                if rest is not None:
                    refused.append((watcher, rest.first))
            return
        front, tail = response.front, response.tail
        whole = front + tail  # shared by all watchers with ID 0, which is the first ID of a stream
        before, size = len(refused), len(whole)
        for watcher in watchers:
            if self._step_bytes > 0 and watcher.writable(size):
                self._step_bytes -= size
                id_field = watcher.id_field
                watcher.send(front + id_field + tail if id_field else whole)
            else:
                refused.append((watcher, response.first))
        # All watchers received the response, except those just added to ``refused``.
        sent = len(watchers) - len(refused) + before
        self.sent_total += sent
        self.event_total += sent * len(response.events)

    def _send(self, watcher: Watcher, responses: list[Response]) -> Response | None:
        """Send responses until the sink is full, or this step has sent enough.

        Return the first one that was not sent, or None.
        """
        for response in responses:
            if response.is_too_large and watcher.writable(0):
                self._cancel_too_large(watcher, response.first)
                return response
            size = len(response.tail)
            if not size or self._step_bytes <= 0 or not watcher.writable(size):
                return response
            # A delayed response is treated like one that the sink refused, and is read from history
            # again.
            if failpoint.active and watcher.stream.must_rest():
                return response
            self._step_bytes -= size
            front = response.front + watcher.id_field
            if watcher.kind & FRAGMENT:
                for piece in fragments(front, response.events, self.limits.fragment_bytes):
                    watcher.send(piece)
            else:
                watcher.send(front + response.tail)
            self.sent_total += 1
            self.event_total += len(response.events)
        return None

    def _cancel_too_large(self, watcher: Watcher, rev: int) -> None:
        """End a watch whose events at this revision do not fit into memory."""
        if watcher.state not in (WatcherState.SYNCED, WatcherState.UNSYNCED):
            return  # a send has closed its stream
        self._take_out(watcher)
        watcher.enter(WatcherState.COMPACTED)
        self._end(watcher)
        tail = cancel_tail(compact_rev=Revision(rev + 1), reason=ResponseExceedsBudget.message)
        watcher.send(self._header(Revision(0)) + watcher.id_field + tail)

    # Where watchers are stored

    def admit(self, watcher: Watcher, start: int, *, notices: bool) -> None:
        """Add a new watcher that needs everything from revision ``start`` on.

        0 means the revision after the store's. With ``notices``, it receives progress
        notifications.
        """
        assert start >= 0, start
        self.watcher_total += 1
        # The client is told the store's revision, which may be ahead of the hub's.
        watcher.next_rev = start or self._store.rev + 1
        self._settle(watcher)
        if notices:
            watcher.progress_mark = self.rev
            self._progress.add(watcher, self._now)

    def _settle(self, watcher: Watcher) -> None:
        """Add a watcher to the synced, future or lagging ones, depending on its ``next_rev``.

        It must not be in any of these groups yet.
        """
        # A difference of 1 means that it needs the next revision.
        ahead = watcher.next_rev - self.rev
        if ahead == 1:
            watcher.enter(WatcherState.SYNCED)
            self._synced.add(watcher)
        elif ahead > 1:
            watcher.enter(WatcherState.FUTURE)
            self._future.add(watcher)
        else:
            watcher.enter(WatcherState.UNSYNCED)
            self._laggards.add(watcher)
            self._wake_owner()

    def _block(self, watcher: Watcher, next_rev: int) -> None:
        """Make a watcher wait until its sink is writable. It will then continue at ``next_rev``."""
        watcher.next_rev = next_rev
        watcher.enter(WatcherState.BLOCKED)
        stream = watcher.stream
        stream.blocked[watcher] = None
        self.blocked_total += 1
        # If the hub has stopped and not the sink, nobody else would resume the stream.
        if not (stream.ready or stream.resting) and stream.writable(0):
            self.resume(stream)

    def _wake_future(self) -> None:
        """Move the watchers whose first revision has been reached, or is the next one."""
        due = self._future.between(0, self.rev + 1, most=self._future.size)
        for watcher in due:
            self._future.remove(watcher)
            self._settle(watcher)

    def discard(self, watcher: Watcher) -> None:
        """Remove a watcher, wherever it is stored."""
        self._take_out(watcher)
        # A COMPACTED watcher has already been subtracted from the total.
        if watcher.state is not WatcherState.COMPACTED:
            self._end(watcher)
        watcher.enter(WatcherState.CLOSED)

    def remove_stream(self, stream: WatchStream) -> None:
        """Remove a stream that was closed. If it has many watchers, `sync_step` removes the rest,
        and until then, its sink may still be sent events."""
        self.streams.discard(stream)
        self._discard_some(stream)
        if stream.watchers:
            self._closing.append(stream)
            self._wake_owner()

    def _discard_some(self, stream: WatchStream) -> None:
        for _ in range(min(len(stream.watchers), self.limits.closing_watchers)):
            self.discard(stream.watchers.popitem()[1])

    def _take_out(self, watcher: Watcher) -> None:
        """Remove a watcher from the group that corresponds to its state."""
        state = watcher.state
        if state is WatcherState.SYNCED:
            self._synced.remove(watcher)
        elif state is WatcherState.FUTURE:
            self._future.remove(watcher)
        elif state is WatcherState.UNSYNCED:
            self._laggards.remove(watcher)
        elif state is WatcherState.BLOCKED:
            del watcher.stream.blocked[watcher]
            self.blocked_total -= 1

    def _end(self, watcher: Watcher) -> None:
        """Subtract a watcher from the total, and stop its progress notifications."""
        self.watcher_total -= 1
        if watcher.lane >= 0:
            self._progress.remove(watcher)

    def break_off(self) -> None:
        """End all streams after an exception.

        It is unknown what each of them has received. Their clients will request what they are
        missing.
        """
        streams = self.streams
        self._begin_anew()
        for stream in streams:
            stream.break_off()

    def restore(self) -> None:
        """Continue with the store's new content, after a snapshot from the leader has replaced the
        old one.

        Watchers that were synced must read the history in between.
        """
        last, self.rev = self.rev, self._store.rev
        for watcher in self._synced.watchers():
            self._synced.remove(watcher)
            # This was not updated while the watcher was synced.
            watcher.next_rev = last + 1
            self._settle(watcher)
        for watcher in self._laggards.group.watchers():
            self._laggards.remove(watcher)
            self._settle(watcher)
        self._wake_future()

    # Catching up

    def resume(self, stream: WatchStream) -> None:
        """Let the blocked watchers of a stream continue, because its sink is writable again."""
        if not stream.ready:
            stream.ready = True
            self._ready.append(stream)
            self._wake_owner()

    def _wake_owner(self) -> None:
        """Notify the owner that `sync_step` has work to do, unless it already knows."""
        if not self._owner_awake:
            self._owner_awake = True
            if self._wake is not None:
                self._wake()

    def sync_step(self) -> bool:
        """Do a limited part of the work of catching up. Return whether there is more to do now.

        After a CorruptRecord, no watcher has missed anything, and the step can be repeated.
        """
        if self._closing:
            self._discard_some(self._closing[0])
            if not self._closing[0].watchers:
                self._closing.popleft()
        self._unblock()
        if self._laggards.size:
            # Handle watchers with compacted history first, because there is nothing to read for
            # them.
            if self._laggards.lowest() < self._store.compact_rev:
                self._cancel_compacted()
            else:
                self._catch_up()
        self._owner_awake = bool(self._laggards.size or self._ready or self._closing)
        return self._owner_awake

    def _unblock(self) -> None:
        """Let blocked watchers of the ready streams continue, a few of each stream at a time."""
        room = self.limits.slice_watchers
        for _ in range(len(self._ready)):
            if room <= 0:
                return
            stream = self._ready.popleft()
            count = min(room, self.limits.unblock_watchers, len(stream.blocked))
            for _ in range(count):
                watcher, _none = stream.blocked.popitem(last=False)
                self.blocked_total -= 1
                # The watcher has missed everything sent since it was blocked, so it usually has to
                # read history first.
                self._settle(watcher)
            room -= count
            stream.ready = bool(stream.blocked) and stream.writable(0) and not stream.resting
            if stream.ready:
                self._ready.append(stream)

    def _cancel_compacted(self) -> None:
        """End the watches whose next revision is compacted.

        As in etcd, the response contains no reason, and no revision in its header. The ID remains
        in use until the client also cancels the watch.
        """
        compact_rev = self._store.compact_rev
        front, tail = self._header(Revision(0)), cancel_tail(compact_rev=compact_rev)
        most = self.limits.slice_watchers
        for watcher in self._laggards.between(0, compact_rev - 1, most=most):
            # A send to another watcher may have closed this watcher's stream.
            if watcher.state is not WatcherState.UNSYNCED:
                continue
            self._laggards.remove(watcher)
            if watcher.writable(0):
                watcher.enter(WatcherState.COMPACTED)
                self._end(watcher)
                watcher.send(front + watcher.id_field + tail)
            else:
                self._block(watcher, watcher.next_rev)

    def _catch_up(self) -> None:
        """Read a slice of history, and send it to the watchers whose next revision is in it."""
        laggards, limits = self._laggards, self.limits
        first = Revision(laggards.next_slice(self.rev, limits.slice_changes))
        changes, last = read_slice(self._store.history(first, self.rev), self.rev, limits)
        riders = laggards.between(first, last, most=limits.slice_watchers)
        # As in etcd, old events have the current revision in their header. It shows how far the
        # client is behind, not which revision it has reached. Only progress notifications show the
        # latter.
        present = self._header(self.rev)
        batch = self._batch(changes, last, self._previous_in_history, lambda _: present)
        touched = laggards.group.match(changes)
        try:
            for watcher in riders:
                if self._step_bytes <= 0 or batch.size > limits.step_bytes:
                    break
                # A send to another watcher may have closed this watcher's stream.
                if watcher.state is WatcherState.UNSYNCED:
                    self._ride(watcher, batch)
        finally:
            for spot in touched:
                spot.pending = []

    def _previous_in_history(self, change: Change) -> bytes | None:
        """Like `_previous`, for a change from history, which does not contain the previous
        revision."""
        before = Revision(int.from_bytes(change[0][:8], "big") - 1)
        return self._store.kv_at(change[1], before)

    def _ride(self, watcher: Watcher, batch: EventBatch) -> None:
        """Send a lagging watcher its events from a slice of history.

        It continues after the slice.
        """
        assert watcher.crowd is not None, f"watch {watcher.id} is in no group"
        assert watcher.next_rev <= batch.last, (watcher.next_rev, batch.last)
        places = watcher.crowd.spot.pending
        places = places[bisect_left(places, watcher.next_rev, key=batch.rev) :]
        responses = batch.responses(watcher.kind, places) if places else []
        rest = self._send(watcher, responses)
        if watcher.state is not WatcherState.UNSYNCED:  # the send has closed its stream
            return
        if responses and responses[0] is not rest:
            watcher.was_sent = True
        if rest is not None:
            self._laggards.remove(watcher)
            self._block(watcher, rest.first)
        elif batch.last < self.rev:
            self._laggards.advance(watcher, batch.last + 1)
        else:
            self._laggards.remove(watcher)
            watcher.next_rev = batch.last + 1
            self._settle(watcher)

    # Progress

    def reply_header(self) -> bytes:
        """Return the encoded header field for a reply to a request."""
        return self._header(self._store.rev)

    def front(self) -> bytes:
        """Return the encoded header field for a progress notification.

        It contains the revision up to which a synced watcher has received everything.
        """
        return self._header(self.rev)

    def tick(self, now: float) -> float:
        """Send the progress notifications that are due.

        Return after how many seconds to call this again. Each call sends a limited number of them.
        As in etcd, watchers that have received events since their last notification was due are
        skipped.
        """
        self._now = now
        limits = self.limits
        due = self._progress.due(now, limits.progress_notices)
        for watcher in due:
            crowd = watcher.crowd
            if watcher.state is WatcherState.SYNCED and crowd is not None:
                quiet = not watcher.was_sent and crowd.sent_rev <= watcher.progress_mark
                if quiet and watcher.writable(0):
                    watcher.send(self.front() + watcher.id_field)
            # Events sent from now on count for the next notification.
            watcher.was_sent = False
            watcher.progress_mark = self.rev
        if len(due) == limits.progress_notices:
            # The limit was reached, and more notifications may be due.
            return 0.0
        # Notifications are distributed over a tenth of the interval, so the time between ticks must
        # not be longer.
        return min(1.0, limits.progress_interval / 10)
