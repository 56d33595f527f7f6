"""Measures the duration of requests, for etcd's histograms.

This runs for every request, so it must be cheap. All writes that are applied together share one
reading of the clock.
"""

from __future__ import annotations

from collections.abc import Callable
from time import perf_counter
from typing import Any, Final

from kvorum._common.metrics.definitions import ServerMetrics
from kvorum._common.metrics.types import Histogram
from kvorum._common.types import Principal
from kvorum._wire.pb import etcdserverpb as pb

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

    def record_range(self, seconds: float, wait_seconds: float, *, succeeded: bool) -> None:
        """Record a range whose execution took ``seconds``."""
        # etcd counts a range within a larger request in its histogram of ranges, but not in that of
        # requests.
        is_request = wait_seconds != NESTED_RANGE_WAIT
        if not succeeded:
            self._ranges.with_labels("false").observe(seconds)
            if is_request:
                self.record_rejection(wait_seconds + seconds)
            return
        # Finding a histogram by its labels takes longer than adding a value.
        if self._successful_ranges is None or self._successful_requests is None:
            self._successful_ranges = self._ranges.with_labels("true")
            self._successful_requests = self._requests.with_labels("Range", "true")
        self._successful_ranges.observe(seconds)
        if is_request:
            self._successful_requests.observe(wait_seconds + seconds)

    def record_rejection(self, wait_seconds: float) -> None:
        """Record a range that was refused before it was executed."""
        self._requests.with_labels("Range", "false").observe(wait_seconds)

    def on_read_failed(self, request: object, wait_seconds: float) -> None:
        """Record a linearizable read that did not get its read index."""
        if isinstance(request, pb.RangeRequest):
            self.record_rejection(wait_seconds)

    def record_read_txn(self, started_at: float, response: ResponseOrSize) -> None:
        """Record a transaction that only reads. ``started_at`` is from `time.perf_counter`."""
        histogram = self._requests.with_labels("ReadonlyTxn", "true" if response else "false")
        histogram.observe(perf_counter() - started_at)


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
