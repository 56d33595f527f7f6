"""Metrics of client calls: their number, kinds, bytes and duration.

Methods and listeners have their own counters, which /metrics reads. The duration is measured only
if a flag requires it, or if the overhead is small compared with the call.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from time import perf_counter
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvorum._common.errors import Code
from kvorum._common.metrics.definitions import GRPC_CODE_NAMES, GrpcMetrics, MemberMetricGroups
from kvorum._common.metrics.types import Histogram, Samples
from kvorum._member.api.method_table import METHODS
from kvorum._member.config import ServerConfig
from kvorum._member.mvcc.store import OperationCounters
from kvorum._member.server.observability.slow_requests import SlowRequest, log_slow_request
from kvorum._wire.http2.core.grpc_framing import PREFIX_SIZE
from kvorum._wire.http2.server import GrpcMethod, ServerCall
from kvorum._wire.http2.server.grpc_method import ObservedCall

ByteCountSource = Callable[[], tuple[int, int]]
"""Returns the number of bytes received and sent."""

HOT_METHODS: Final = tuple(
    f"/etcdserverpb.KV/{name}" for name in ("Range", "Put", "DeleteRange", "Txn")
)
"""Methods that are called so often that they are timed only if a flag requires it."""
MAX_WARNINGS_PER_SECOND: Final = 100
"""For each method. The logger drops most further lines, but only after they have been formatted,
which takes longer than serving the request. An overloaded member would fall further behind."""


def register_call_metrics(
    telemetry: MemberMetricGroups,
    methods: Mapping[str, GrpcMethod],
    sources: Sequence[ByteCountSource],
    operations: OperationCounters,
) -> None:
    """Connect the call metrics to the per-method counters. ``sources`` provide the message byte
    counts. ``operations`` counts the ranges inside transactions, which are added to the total."""
    labels = {path: METHODS[path].labels for path in methods}
    client = telemetry.client
    register_grpc_metrics(telemetry.grpc, methods)
    client.requests.set_function(lambda: _count_requests(methods, labels))
    client.received_bytes.set_function(
        _make_monotonic(lambda: _count_message_bytes(methods, sources)[0])
    )
    client.sent_bytes.set_function(
        _make_monotonic(lambda: _count_message_bytes(methods, sources)[1])
    )
    telemetry.mvcc.ranges.set_function(lambda: operations.ranges + _count_range_reads(methods))


def register_grpc_metrics(grpc: GrpcMetrics, methods: Mapping[str, GrpcMethod]) -> None:
    """Connect gRPC's standard metrics to the counters of the methods."""
    labels = {path: METHODS[path].labels for path in methods}
    grpc.started.set_function(lambda: {labels[p]: m.started for p, m in methods.items()})
    grpc.received.set_function(lambda: {labels[p]: m.received for p, m in methods.items()})
    grpc.sent.set_function(lambda: {labels[p]: m.sent for p, m in methods.items()})
    grpc.handled.set_function(
        lambda: {
            (name, *labels[path]): method.handled[code]
            for path, method in methods.items()
            for code, name in enumerate(GRPC_CODE_NAMES)
        }
    )


def _count_requests(
    methods: Mapping[str, GrpcMethod], labels: Mapping[str, tuple[str, ...]]
) -> Samples:
    """Return the number of calls by kind, and by the version that clients report."""
    samples: Samples = {}
    for path, method in methods.items():
        kind = "unary" if labels[path][2] == "unary" else "stream"
        for version, counter in method.versions.items():
            samples[kind, version] = samples.get((kind, version), 0) + counter.started
    return samples


def _count_message_bytes(
    methods: Mapping[str, GrpcMethod], sources: Sequence[ByteCountSource]
) -> tuple[int, int]:
    """Return how many bytes of messages were received and sent, without gRPC's prefixes."""
    byte_counts = [source() for source in sources]
    received = sum(method.received for method in methods.values())
    sent = sum(method.sent for method in methods.values())
    return (
        sum(bytes_in for bytes_in, _ in byte_counts) - PREFIX_SIZE * received,
        sum(bytes_out for _, bytes_out in byte_counts) - PREFIX_SIZE * sent,
    )


def _make_monotonic(source: Callable[[], float]) -> Callable[[], float]:
    """Wrap a source so that its value never decreases, as Prometheus requires of counters. It could
    decrease because a message that waits to be sent is counted before its bytes are."""
    highest = 0.0

    def read_monotonic() -> float:
        nonlocal highest
        highest = max(highest, source())
        return highest

    return read_monotonic


def _count_range_reads(methods: Mapping[str, GrpcMethod]) -> int:
    """Return how often ranges were read from the store: once for each call that succeeded or
    requested an unavailable revision, and once for each chunk of a stream."""
    handled = methods["/etcdserverpb.KV/Range"].handled
    chunks = methods["/etcdserverpb.KV/RangeStream"].sent
    return handled[Code.OK] + handled[Code.OUT_OF_RANGE] + chunks


def install_call_timers(
    config: ServerConfig, metrics: GrpcMetrics, methods: Mapping[str, GrpcMethod]
) -> None:
    """Measure the duration of calls: of all calls with ``--metrics=extensive``, and of unary ones
    to warn about slow ones. Calls that go through the log are measured by `SlowRequestLogger`
    instead, unless the threshold is below a tick."""
    slow_threshold = config.warning_unary_request_duration
    for path, method in methods.items():
        labels = METHODS[path].labels
        request_type = METHODS[path].request if path in HOT_METHODS else None
        histogram = (
            metrics.handling_seconds.with_labels(*labels)
            if metrics.handling_seconds is not None
            else None
        )
        warn_if_slow = labels[2] == "unary" and (
            request_type is None or slow_threshold < config.tick_seconds
        )
        if histogram is not None or warn_if_slow:
            _CallTimer(histogram, slow_threshold if warn_if_slow else inf, request_type).attach(
                method
            )


class _CallTimer:
    """Measures the calls of one method. Warnings about slow calls include the request."""

    def __init__(
        self, histogram: Histogram | None, slow_threshold: float, request_type: Any
    ) -> None:
        self._histogram = histogram
        self._slow_threshold = slow_threshold
        self._request_type = request_type
        self._requests: dict[ObservedCall, bytes] = {}
        """The requests of running calls."""
        self._window_end = -inf
        self._warnings_in_window = 0

    def attach(self, method: GrpcMethod) -> None:
        method.observer = self._on_call_start
        if self._request_type is not None and self._slow_threshold < inf:
            method.handler = partial(self._record_request, method.handler)

    def _record_request(
        self, handler: Callable[[ServerCall, bytes], None], call: ServerCall, message: bytes
    ) -> None:
        self._requests[call] = message
        handler(call, message)

    def _on_call_start(self, call: ObservedCall) -> Callable[[], None]:
        started_at = perf_counter()

        def on_call_end() -> None:
            seconds = perf_counter() - started_at
            if self._histogram is not None:
                self._histogram.observe(seconds)
            message = self._requests.pop(call, None)
            if seconds > self._slow_threshold:
                self._warn_slow_call(call, seconds, message)

        return on_call_end

    def _warn_slow_call(self, call: ObservedCall, seconds: float, message: bytes | None) -> None:
        now = perf_counter()
        if now >= self._window_end:
            self._window_end, self._warnings_in_window = now + 1.0, 0
        self._warnings_in_window += 1
        if self._warnings_in_window > MAX_WARNINGS_PER_SECOND:
            return
        try:
            request = None if message is None else self._request_type.FromString(message)
        except DecodeError:
            # The request is invalid, and etcd does not measure such calls either.
            return
        log_slow_request(SlowRequest(call, seconds, request, call.response or call.sent))  # type: ignore[attr-defined]
