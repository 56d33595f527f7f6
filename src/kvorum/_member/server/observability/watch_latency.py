"""Sends changes to watchers, and measures how long that takes, for etcd's histograms. All responses
that are sent together are timed together, because timing each of them would cost too much."""

from __future__ import annotations

from time import perf_counter

from kvorum._common.metrics.definitions import ClientTrafficMetrics
from kvorum._member.backend import CorruptRecordError
from kvorum._member.mvcc.watch.hub import WatchHub
from kvorum._member.server.consensus.applied_feed import AppliedBatch


class InstrumentedWatchHub:
    """Calls the watch hub, and counts each response with an equal share of the time.

    If sending fails, it is unknown which watchers have received which changes, so all streams are
    closed. The clients reopen them, each from the last revision that it has received.
    """

    def __init__(self, hub: WatchHub, metrics: ClientTrafficMetrics) -> None:
        self._hub = hub
        self._response_histogram = metrics.watch_send
        self._event_histogram = metrics.watch_send_per_event
        self._progress_histogram = metrics.progress_send

    def on_applied(self, batch: AppliedBatch) -> None:
        """Send the changes in the batch to the clients that watch the keys."""
        # For example, a batch of lease grants, or of writes that were all refused.
        if not batch.changes:
            return
        before = self._get_sent_counts()
        started_at = perf_counter()
        try:
            self._hub.notify(batch.changes, batch.bulk_deletes)
        except Exception:
            self._hub.abort_all_streams()
            raise
        # Without watchers, nothing was sent, and a duration would be misleading.
        if self._hub.watcher_total:
            self._record_send_latency(perf_counter() - started_at, before)

    def reload_state(self) -> None:
        """See `WatchHub.restore`."""
        self._hub.restore()

    def sync_step(self) -> bool:
        """See `WatchHub.sync_step`."""
        before = self._get_sent_counts()
        started_at = perf_counter()
        try:
            # Watchers that start at an old revision read the history, one part in each step.
            has_more = self._hub.sync_step()
        except CorruptRecordError:
            raise  # the caller repeats the step after the repair
        except Exception:
            self._hub.abort_all_streams()
            raise
        self._record_send_latency(perf_counter() - started_at, before)
        return has_more

    def tick(self, now: float) -> float:
        """See `WatchHub.send_due_progress`."""
        started_at = perf_counter()
        delay = self._hub.send_due_progress(now)
        self._progress_histogram.observe(perf_counter() - started_at)
        return delay

    def _get_sent_counts(self) -> tuple[int, int]:
        return self._hub.sent_total, self._hub.event_total

    def _record_send_latency(self, seconds: float, before: tuple[int, int]) -> None:
        responses = self._hub.sent_total - before[0]
        if responses:
            self._response_histogram.observe(seconds / responses, responses)
            events = self._hub.event_total - before[1]
            self._event_histogram.observe(seconds / events, responses)
