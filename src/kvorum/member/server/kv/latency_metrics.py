"""Measures the duration of requests, for etcd's histograms.

This runs for every request, so it must be cheap. All writes that are applied together share one
reading of the clock, and only some reads of single keys are timed.
"""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from typing import Any, Final

from kvorum.common.metrics.definitions import ServerMetrics
from kvorum.common.metrics.types import Histogram
from kvorum.common.types import Principal

READS_PER_SAMPLE: Final = 16
"""One in this many reads of a single key is timed. The others are counted with the same
duration."""
NESTED_RANGE_WAIT: Final = -1.0
"""Replaces the waiting time of a range that is part of a larger request, and is not counted as a
separate request."""

ResponseOrSize = bytes | int
"""An encoded response, or only its size if it is sent in parts. It is empty if the response is an
error."""
ResponseCallback = Callable[[ResponseOrSize], None]


def get_operation_metric_label(kind: str) -> str:
    """Return the name of a kind of request in etcd's metrics, such as ``DeleteRange`` for
    ``delete_range``."""
    return "".join(map(str.capitalize, kind.split("_")))


class WriteLatencyRecorder:
    """Measures requests that go through the log, from their proposal to their response. As in etcd,
    an error counts as a success, because the request got a response. Only a request without a
    response counts as failed.

    ``clock`` must be the clock that sets the start times of proposals.
    """

    def __init__(self, metrics: ServerMetrics, clock: Callable[[], float]) -> None:
        self._request_seconds = metrics.request_seconds
        self._clock = clock
        self._now = 0.0
        self._success_histograms: dict[str, Histogram] = {}

    def start_batch(self) -> None:
        """Read the clock. `record_success` uses this time until the next call."""
        self._now = self._clock()

    def record_success(self, kind: str, started_at: float) -> None:
        # Finding a histogram by its labels takes longer than adding a value.
        histogram = self._success_histograms.get(kind)
        if histogram is None:
            histogram = self._request_seconds.with_labels(get_operation_metric_label(kind), "true")
            self._success_histograms[kind] = histogram
        histogram.observe(self._now - started_at)

    def record_failure(self, kind: str, seconds: float) -> None:
        """Record a request that was abandoned after ``seconds`` without a response."""
        self._request_seconds.with_labels(get_operation_metric_label(kind), "false").observe(
            seconds
        )


class ReadLatencyRecorder:
    """Measures ranges, and transactions that only read. ``wait_seconds`` is the time that a range
    waited before it was executed, for example for a ReadIndex, in seconds."""

    def __init__(self, metrics: ServerMetrics) -> None:
        self._requests = metrics.request_seconds
        self._ranges = metrics.range_seconds
        self._successful_requests: Histogram | None = None
        self._successful_ranges: Histogram | None = None
        self._reads_until_sample = 0
        self._sampled_seconds = 0.0

    def start_range_timer(self, *, is_get: bool) -> float:
        """Start measuring a range. Return a value for `record_success` or `record_failure`."""
        # Reads of a single key take almost equally long. Reading the clock would be a noticeable
        # part of each.
        if is_get and self._reads_until_sample > 0:
            self._reads_until_sample -= 1
            return 0.0
        return perf_counter()

    def record_success(self, started_at: float, wait_seconds: float, *, is_get: bool) -> float:
        """Record a range that got its response. Return the seconds since the request arrived."""
        if started_at:
            seconds = perf_counter() - started_at
            if is_get:
                # The next `READS_PER_SAMPLE` - 1 reads of a single key are counted with this
                # duration.
                self._sampled_seconds = seconds
                self._reads_until_sample = READS_PER_SAMPLE - 1
        else:
            seconds = self._sampled_seconds
        if self._successful_ranges is None or self._successful_requests is None:
            self._successful_ranges = self._ranges.with_labels("true")
            self._successful_requests = self._requests.with_labels("Range", "true")
        self._successful_ranges.observe(seconds)
        # etcd counts a range within a larger request in its histogram of ranges, but not in that of
        # requests.
        if wait_seconds >= 0.0:
            self._successful_requests.observe(wait_seconds + seconds)
        return wait_seconds + seconds

    def record_failure(self, started_at: float, wait_seconds: float) -> None:
        """Record a range that was executed, but resulted in an error."""
        seconds = perf_counter() - started_at if started_at else self._sampled_seconds
        self._ranges.with_labels("false").observe(seconds)
        if wait_seconds >= 0.0:
            self.record_rejection(wait_seconds + seconds)

    def record_rejection(self, wait_seconds: float) -> None:
        """Record a range that was refused before it was executed."""
        self._requests.with_labels("Range", "false").observe(wait_seconds)

    def start_read_txn_timer(self) -> ResponseCallback:
        """Start measuring a transaction that only reads. Return a function that must be called with
        its response."""
        # These are infrequent enough to time each of them.
        started_at = perf_counter()

        def record_txn_latency(response: ResponseOrSize) -> None:
            histogram = self._requests.with_labels("ReadonlyTxn", "true" if response else "false")
            histogram.observe(perf_counter() - started_at)

        return record_txn_latency


class LatencyRecordingCaller:
    """Wraps a caller. It forwards everything, and also calls ``on_done`` with the response."""

    def __init__(self, caller: Any, on_done: ResponseCallback) -> None:
        self.principal: Principal = caller.principal
        self.peer: str = getattr(caller, "peer", "")
        self.caller = caller
        self.on_done = on_done

    def reply(self, message: bytes) -> None:
        self.caller.reply(message)
        self.on_done(message)

    def fail(self, code: int, message: str) -> None:
        self.caller.fail(code, message)
        self.on_done(b"")
