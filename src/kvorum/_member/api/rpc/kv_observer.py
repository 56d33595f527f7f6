"""Reports KV calls to the latency metrics, the log of slow requests and the sidecar."""

from __future__ import annotations

from time import perf_counter

from kvorum._member.ipc.sidecar_messages import LARGE_MESSAGE_BYTES
from kvorum._member.server.consensus.proposer import Caller
from kvorum._member.server.kv.request_types import DeleteOp, KvRequest, PutOp, RangeOp
from kvorum._member.server.responses.latency_metrics import ResponseOrSize
from kvorum._member.server.server import Server
from kvorum._wire.http2.server import ServerCall
from kvorum._wire.pb import etcdserverpb as pb


class KVObserver:
    """Requests and responses of at least `LARGE_MESSAGE_BYTES` bytes are reported to the sidecar.
    `Responder` measures the latency of writes."""

    def __init__(self, server: Server) -> None:
        self._latency = server.consensus.read_latency
        self._slow_requests = server.maintenance.slow_requests
        self._slow_threshold = self._slow_requests.threshold
        self._sampler = server.reporter.calls

    def on_range_done(
        self,
        request: pb.RangeRequest,
        call: Caller,
        started_at: float,
        waited: float,
        response: ResponseOrSize,
    ) -> None:
        """Record a range that has waited ``waited`` seconds, and was executed from ``started_at``
        (`time.perf_counter`) until now."""
        seconds = perf_counter() - started_at
        size = response if isinstance(response, int) else len(response)
        self._latency.record_range(seconds, waited, succeeded=size > 0)
        total = waited + seconds
        if size and total > self._slow_threshold:
            self._slow_requests.record_slow_request(call, total, request, response, waited=waited)
        if size >= LARGE_MESSAGE_BYTES:
            self._sampler.record_large_message(call, "/etcdserverpb.KV/Range", request.key, size)

    def on_write_admitted(self, call: ServerCall, path: str, request: KvRequest) -> None:
        """Record a request that fits into the quota."""
        size = len(request.encoded)
        if size >= LARGE_MESSAGE_BYTES:
            self._sampler.record_large_message(call, path, _find_first_key(request), size)


def _find_first_key(request: KvRequest) -> bytes:
    """Return the key of a request's first operation."""
    for step in request.steps:
        if isinstance(step, (PutOp, DeleteOp, RangeOp)):
            return step.key
    return b""
