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

from kvorum.common.config import ServerConfig
from kvorum.common.errors import Code
from kvorum.common.h2.core.message import PREFIX_SIZE
from kvorum.common.h2.server import Call, Method
from kvorum.common.h2.server.method import UnaryHandler
from kvorum.common.instruments import Histogram, Samples
from kvorum.common.telemetry import GRPC_CODES, GrpcMetrics, Telemetry
from kvorum.member.api.methods import METHODS
from kvorum.member.mvcc.store import Operations
from kvorum.member.server.upkeep.late import Late, warn_late

MessageBytes = Callable[[], tuple[int, int]]
"""Returns the number of bytes received and sent."""

HOT: Final = tuple(f"/etcdserverpb.KV/{name}" for name in ("Range", "Put", "DeleteRange", "Txn"))
"""Methods with so many calls that each is measured only if a flag requires it."""


def count_calls(
    telemetry: Telemetry,
    methods: Mapping[str, Method],
    sources: Sequence[MessageBytes],
    operations: Operations,
) -> None:
    """Connect the metrics of calls to the counters of the methods. ``sources`` provide the bytes of
    messages. ``operations`` counts the ranges in transactions, which are added."""
    labels = {path: METHODS[path].labels for path in methods}
    client = telemetry.client
    follow_methods(telemetry.grpc, methods)
    client.requests.follow(lambda: _requests(methods, labels))
    client.received_bytes.follow(_never_less(lambda: _message_bytes(methods, sources)[0]))
    client.sent_bytes.follow(_never_less(lambda: _message_bytes(methods, sources)[1]))
    telemetry.mvcc.ranges.follow(lambda: operations.ranges + _range_calls(methods))


def follow_methods(grpc: GrpcMetrics, methods: Mapping[str, Method]) -> None:
    """Connect gRPC's standard metrics to the counters of the methods."""
    labels = {path: METHODS[path].labels for path in methods}
    grpc.started.follow(lambda: {labels[p]: m.started for p, m in methods.items()})
    grpc.received.follow(lambda: {labels[p]: m.received for p, m in methods.items()})
    grpc.sent.follow(lambda: {labels[p]: m.sent for p, m in methods.items()})
    grpc.handled.follow(
        lambda: {
            (name, *labels[path]): method.handled[code]
            for path, method in methods.items()
            for code, name in enumerate(GRPC_CODES)
        }
    )


def _requests(methods: Mapping[str, Method], labels: Mapping[str, tuple[str, ...]]) -> Samples:
    """Return the number of calls by kind, and by the version that clients report."""
    found: Samples = {}
    for path, method in methods.items():
        kind = "unary" if labels[path][2] == "unary" else "stream"
        for version, tally in method.versions.items():
            found[kind, version] = found.get((kind, version), 0) + tally.started
    return found


def _message_bytes(
    methods: Mapping[str, Method], sources: Sequence[MessageBytes]
) -> tuple[int, int]:
    """Return how many bytes of messages were received and sent, without gRPC's prefixes."""
    counted = [source() for source in sources]
    received = sum(method.received for method in methods.values())
    sent = sum(method.sent for method in methods.values())
    return (
        sum(bytes_in for bytes_in, _ in counted) - PREFIX_SIZE * received,
        sum(bytes_out for _, bytes_out in counted) - PREFIX_SIZE * sent,
    )


def _never_less(source: Callable[[], float]) -> Callable[[], float]:
    """Wrap a source so that its value never decreases, as Prometheus requires of counters. It could
    decrease because a message that waits to be sent is counted before its bytes are."""
    highest = 0.0

    def read() -> float:
        nonlocal highest
        highest = max(highest, source())
        return highest

    return read


def _range_calls(methods: Mapping[str, Method]) -> int:
    """Return how often ranges were read from the store: once for each call that succeeded or
    requested an unavailable revision, and once for each chunk of a stream."""
    handled = methods["/etcdserverpb.KV/Range"].handled
    pieces = methods["/etcdserverpb.KV/RangeStream"].sent
    return handled[Code.OK] + handled[Code.OUT_OF_RANGE] + pieces


def time_calls(config: ServerConfig, metrics: GrpcMetrics, methods: Mapping[str, Method]) -> None:
    """Measure the duration of calls: of all calls with ``--metrics=extensive``, and of unary ones
    to warn about slow ones. Calls that go through the log are measured by `LateCalls` instead,
    unless the threshold is below a tick."""
    limit = config.warning_unary_request_duration
    for path, method in methods.items():
        labels = METHODS[path].labels
        kind = METHODS[path].request if path in HOT else None
        histogram = metrics.seconds.with_labels(*labels) if metrics.seconds is not None else None
        unary = labels[2] == "unary" and (kind is None or limit < config.tick)
        if histogram is not None or unary:
            _Timing(histogram, limit if unary else inf, kind).attach(method)


class _Timing:
    """Measures the calls of one method. Warnings about slow calls include the request."""

    def __init__(self, histogram: Histogram | None, limit: float, kind: Any) -> None:
        self._histogram = histogram
        self._limit = limit
        self._kind = kind
        self._asked: dict[Call, bytes] = {}
        """The requests of running calls."""

    def attach(self, method: Method) -> None:
        method.watch = self._begun
        if self._kind is not None and self._limit < inf:
            method.handler = partial(self._remember, method.handler)

    def _remember(self, handler: UnaryHandler, call: Call, message: bytes) -> None:
        self._asked[call] = message
        handler(call, message)

    def _begun(self, call: Call) -> Callable[[], None]:
        started = perf_counter()

        def ended() -> None:
            seconds = perf_counter() - started
            if self._histogram is not None:
                self._histogram.observe(seconds)
            asked = self._asked.pop(call, None)
            if seconds > self._limit:
                self._warn(call, seconds, asked)

        return ended

    def _warn(self, call: Call, seconds: float, asked: bytes | None) -> None:
        try:
            request = None if asked is None else self._kind.FromString(asked)
        except DecodeError:
            # The request is invalid, and etcd does not measure such calls either.
            return
        warn_late(Late(call, seconds, request, call.answer or call.sent))  # type: ignore[attr-defined]
