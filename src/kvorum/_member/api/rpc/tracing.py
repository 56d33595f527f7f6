"""Spans for OpenTelemetry: one for each call, with the same names and attributes as in etcd.

The library is optional, and imported only if tracing is enabled. It sends spans in its own thread,
and drops some if there are more than the collector accepts.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError

from kvorum._common.errors import Code
from kvorum._common.log import get_logger
from kvorum._member.api.method_table import METHODS
from kvorum._member.config import ServerConfig
from kvorum._member.server.errors import StartError
from kvorum._wire.http2.server import GrpcMethod, ServerCall
from kvorum._wire.http2.server.grpc_method import ObservedCall
from kvorum._wire.pb import etcdserverpb as pb

EXPORT_TIMEOUT_SECONDS: Final = 2.0
"""Timeout in seconds for sending one batch of spans. If the collector does not respond, stopping
the member can take this long."""

_MISSING_LIBRARY_MESSAGE: Final = (
    "--enable-distributed-tracing needs libraries that are not installed: "
    "pip install opentelemetry-sdk opentelemetry-exporter-otlp-proto-grpc"
)
_SERVER_ERROR_CODES: Final = (
    Code.UNKNOWN,
    Code.DEADLINE_EXCEEDED,
    Code.UNIMPLEMENTED,
    Code.INTERNAL,
    Code.UNAVAILABLE,
    Code.DATA_LOSS,
)
"""Codes that mean a fault of the server and not of the client, so that the span is marked as an
error."""

lg = get_logger()

MAX_KEY_BYTES: Final = 1000
"""Maximum bytes of a key in a span, because many spans wait in memory until they are sent."""

SpanAttributes = dict[str, str | int | bool]


def _format_key(key: bytes) -> str:
    return key[:MAX_KEY_BYTES].decode("utf-8", "replace")


def _build_range_attributes(request: pb.RangeRequest) -> SpanAttributes:
    return {
        "range_begin": _format_key(request.key),
        "range_end": _format_key(request.range_end),
        "rev": request.revision,
        "limit": request.limit,
        "count_only": request.count_only,
        "keys_only": request.keys_only,
    }


def _build_txn_attributes(request: pb.TxnRequest) -> SpanAttributes:
    first_key, first_type, first_lease = b"", "", 0
    for operation in request.success[:1]:
        kind = operation.WhichOneof("request") or ""
        first_type = kind.removeprefix("request_")
        first_key = getattr(getattr(operation, kind), "key", b"") if kind else b""
        first_lease = operation.request_put.lease if first_type == "put" else -1
    return {
        "compare_first_key": _format_key(request.compare[0].key) if request.compare else "",
        "success_first_key": _format_key(first_key),
        "success_first_type": first_type,
        "success_first_lease": first_lease,
        "compare_len": len(request.compare),
        "success_len": len(request.success),
        "failure_len": len(request.failure),
        "read_only": _is_read_only_txn(request),
    }


def _is_read_only_txn(request: pb.TxnRequest) -> bool:
    return all(
        operation.HasField("request_range") for operation in (*request.success, *request.failure)
    )


class _ChildSpanSpec(NamedTuple):
    """Describes a child of the call's span, which covers the execution of the request. etcd creates
    the same spans."""

    name: str
    get_attributes: Callable[[Any], SpanAttributes]
    is_proposed: Callable[[Any], bool] = lambda request: True
    """Whether the request goes through the log."""


_CHILD_SPANS: Final = {
    "/etcdserverpb.KV/Range": _ChildSpanSpec(
        "range", _build_range_attributes, lambda request: False
    ),
    "/etcdserverpb.KV/Put": _ChildSpanSpec(
        "put", lambda request: {"key": _format_key(request.key)}
    ),
    "/etcdserverpb.KV/DeleteRange": _ChildSpanSpec(
        "delete_range",
        lambda request: {
            "range_begin": _format_key(request.key),
            "range_end": _format_key(request.range_end),
        },
    ),
    "/etcdserverpb.KV/Txn": _ChildSpanSpec(
        "txn", _build_txn_attributes, lambda request: not _is_read_only_txn(request)
    ),
    "/etcdserverpb.KV/Compact": _ChildSpanSpec(
        "compact", lambda request: {"is_physical": request.physical, "rev": request.revision}
    ),
    "/etcdserverpb.Lease/LeaseGrant": _ChildSpanSpec(
        "lease_grant", lambda request: {"id": request.ID, "ttl": request.TTL}
    ),
    "/etcdserverpb.Lease/LeaseRevoke": _ChildSpanSpec(
        "lease_revoke", lambda request: {"id": request.ID}
    ),
}


class _TracedRequest(NamedTuple):
    """A traced call: its request, and when the handler received it, in nanoseconds."""

    message: bytes
    started_ns: int


class RpcTracer:
    """Traces the calls of a member. A call belongs to the trace that its client specifies in the
    metadata ``traceparent``. Calls without one start a new trace at the configured sampling rate,
    in calls per million."""

    def __init__(self, config: ServerConfig) -> None:
        """Raises StartError if the library is not installed."""
        try:
            from opentelemetry import trace
            from opentelemetry.exporter.otlp.proto.grpc.trace_exporter import OTLPSpanExporter
            from opentelemetry.sdk.resources import Resource
            from opentelemetry.sdk.trace import TracerProvider
            from opentelemetry.sdk.trace.export import BatchSpanProcessor
            from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased
            from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
        except ImportError as error:
            raise StartError(_MISSING_LIBRARY_MESSAGE) from error
        attributes = {"service.name": config.distributed_tracing_service_name}
        if config.distributed_tracing_instance_id:
            attributes["service.instance.id"] = config.distributed_tracing_instance_id
        _forward_otel_warnings()
        self._provider = TracerProvider(
            sampler=ParentBased(TraceIdRatioBased(config.distributed_tracing_sampling_rate / 1e6)),
            resource=Resource(attributes),
            # The member shuts it down itself. On process exit, it would wait for the collector
            # again.
            shutdown_on_exit=False,
        )
        # As in etcd, the connection to the collector does not use TLS.
        exporter = OTLPSpanExporter(
            config.distributed_tracing_address, insecure=True, timeout=EXPORT_TIMEOUT_SECONDS
        )
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self._tracer = self._provider.get_tracer("kvorum")
        self._extract_context = TraceContextTextMapPropagator().extract
        self._trace_api: Any = trace
        self._common_attributes = _build_address_attributes(config)
        self._requests: dict[ObservedCall, _TracedRequest] = {}

    def instrument_methods(self, methods: Mapping[str, GrpcMethod]) -> None:
        """Trace the calls of these methods. Call this before any of them is served, and before
        `InterceptorChain` wraps the handlers."""
        for path, method in methods.items():
            method.observer = self._make_span_hook(path, method.observer)
            if path in _CHILD_SPANS:
                method.handler = self._wrap_with_request_recording(method.handler)

    def close(self) -> None:
        """Send the remaining spans. This takes up to `EXPORT_TIMEOUT_SECONDS`."""
        self._provider.shutdown()

    def _make_span_hook(
        self, path: str, previous_hook: Callable[[ObservedCall], Callable[[], None]] | None
    ) -> Callable[[ObservedCall], Callable[[], None]]:
        """Return the hook that starts the span of each call. A method has only one hook, so the new
        hook also calls ``previous_hook``."""
        name = path[1:]
        attributes = {"rpc.system.name": "grpc", "rpc.method": name, **self._common_attributes}

        def on_call_start(call: ObservedCall) -> Callable[[], None]:
            previous_on_end = previous_hook(call) if previous_hook is not None else None
            span = self._tracer.start_span(
                name,
                self._extract_context(dict(call.metadata)),
                self._trace_api.SpanKind.SERVER,
                attributes,
            )

            def on_call_end() -> None:
                self._end_span(call, span)
                if previous_on_end is not None:
                    previous_on_end()

            return on_call_end

        return on_call_start

    def _wrap_with_request_recording(self, handler: Callable[..., Any]) -> Callable[..., Any]:
        def record_and_handle(call: ServerCall, message: bytes) -> None:
            self._requests[call] = _TracedRequest(message, time.time_ns())
            handler(call, message)

        return record_and_handle

    def _end_span(self, call: ObservedCall, span: Any) -> None:
        traced = self._requests.pop(call, None)
        if not span.is_recording():
            return
        code = Code(call.code)
        # Invalid requests are rejected before any work starts.
        if traced is not None and code is not Code.INVALID_ARGUMENT:
            self._add_child_span(call.path, traced, span)
        span.set_attribute("rpc.response.status_code", code.name)
        if code in _SERVER_ERROR_CODES:
            span.set_status(self._trace_api.StatusCode.ERROR)
        span.end()

    def _add_child_span(self, path: str, traced: _TracedRequest, parent: Any) -> None:
        spec = _CHILD_SPANS[path]
        try:
            request = METHODS[path].request.FromString(traced.message)
        except DecodeError:
            return
        span = self._tracer.start_span(
            spec.name,
            self._trace_api.set_span_in_context(parent),
            attributes=spec.get_attributes(request),
            start_time=traced.started_ns,
        )
        if spec.is_proposed(request):
            span.add_event("Send raft proposal", timestamp=traced.started_ns)
            span.add_event("Receive raft result")
        span.end()


def _build_address_attributes(config: ServerConfig) -> SpanAttributes:
    """Return the member's address and port, as far as they are known from its settings."""
    url = config.listen_client_urls[0]
    if url.is_unix:
        return {}
    is_wildcard = url.host in ("0.0.0.0", "::")
    return {"server.port": url.port, **({} if is_wildcard else {"server.address": url.host})}


def _forward_otel_warnings() -> None:
    """Write the library's warnings to the member's log."""

    class ForwardingLogHandler(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            lg.warn("failed to send traces", error=record.getMessage())

    logger = logging.getLogger("opentelemetry")
    # The ``kvorum`` command has a handler for all libraries, which would write each line a second
    # time.
    logger.propagate = False
    logger.handlers = [ForwardingLogHandler(logging.WARNING)]
