"""Compare the spans that Kvorum and etcd 3.7 send to a collector for the same calls."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest

from harness.embedded_member import txn_op
from harness.grpc_client import (
    COMPACT,
    DELETE_RANGE,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    RANGE,
    TXN,
    RpcMethod,
)
from harness.member_process import MemberFactory, MemberProcess
from harness.polling import HANG_SECONDS, wait_for
from kvorum import AsyncClient, Client, LeaseLost
from kvorum._wire.pb import etcdserverpb as pb

trace_service = pytest.importorskip(
    "opentelemetry.proto.collector.trace.v1.trace_service_pb2",
    reason="the tracing extra is not installed",
)

TRACE_ID, PARENT_SPAN_ID = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
TRACEPARENT_METADATA = (("traceparent", f"00-{TRACE_ID}-{PARENT_SPAN_ID}-01"),)


class SpanSummary(NamedTuple):
    """The fields of a span that must be equal for etcd and Kvorum."""

    name: str
    parent: str
    kind: int
    status: int
    attributes: dict[str, Any]
    events: list[str]


class FakeOtlpCollector:
    """Receive spans over OTLP."""

    def __init__(self) -> None:
        self.resources: list[dict[str, Any]] = []
        self._received: list[Any] = []
        handler = grpc.unary_unary_rpc_method_handler(
            self._export,
            trace_service.ExportTraceServiceRequest.FromString,
            trace_service.ExportTraceServiceResponse.SerializeToString,
        )
        service = "opentelemetry.proto.collector.trace.v1.TraceService"
        self.server = grpc.server(ThreadPoolExecutor(1))
        self.server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(service, {"Export": handler}),)
        )
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()

    def _export(self, request: Any, context: Any) -> Any:
        for resource_spans in request.resource_spans:
            self.resources.append(_attributes_to_dict(resource_spans.resource.attributes))
            for scope in resource_spans.scope_spans:
                self._received += scope.spans
        return trace_service.ExportTraceServiceResponse()

    def list_spans(self) -> list[SpanSummary]:
        """Return the spans that belong to `TRACE_ID`, sorted so that parents come before their
        children."""
        spans = [span for span in self._received if span.trace_id.hex() == TRACE_ID]
        names = {span.span_id: span.name for span in spans}
        spans.sort(key=lambda span: (span.start_time_unix_nano, span.kind != 2))
        return [
            SpanSummary(
                span.name,
                names.get(span.parent_span_id, span.parent_span_id.hex()),
                span.kind,
                span.status.code,
                _attributes_to_dict(span.attributes),
                [event.name for event in span.events],
            )
            for span in spans
        ]


def _attributes_to_dict(attributes: Any) -> dict[str, Any]:
    return {
        attribute.key: getattr(attribute.value, attribute.value.WhichOneof("value"))
        for attribute in attributes
    }


@pytest.fixture
def collectors() -> Iterator[tuple[FakeOtlpCollector, FakeOtlpCollector]]:
    pair = FakeOtlpCollector(), FakeOtlpCollector()
    yield pair
    for collector in pair:
        collector.server.stop(None)


def start_traced_member(
    members: MemberFactory, binary: Path, collector_port: int, rate: int = 0
) -> MemberProcess:
    flags = [
        "--enable-distributed-tracing",
        f"--distributed-tracing-address=127.0.0.1:{collector_port}",
        f"--distributed-tracing-sampling-rate={rate}",
        "--distributed-tracing-service-name=store",
        "--distributed-tracing-instance-id=first",
    ]
    return members(binary, flags=flags).start()


def call_rpc(
    channel: grpc.Channel, rpc: RpcMethod, metadata: Any = TRACEPARENT_METADATA, **fields: Any
) -> None:
    method = channel.unary_unary(rpc.path)
    with suppress(grpc.RpcError):  # the span records the error
        method(rpc.request(**fields).SerializeToString(), timeout=HANG_SECONDS, metadata=metadata)


def send_requests(member: MemberProcess) -> None:
    exists = pb.Compare(key=b"q", target=pb.Compare.VERSION, result=pb.Compare.GREATER)
    with grpc.insecure_channel(member.endpoint.removeprefix("http://")) as channel:
        call_rpc(channel, PUT, key=b"a", value=b"secret")
        call_rpc(channel, RANGE, key=b"a", range_end=b"b", limit=3, keys_only=True)
        call_rpc(channel, PUT)  # fails because the key is missing
        call_rpc(channel, PUT, key=b"x", lease=5)  # fails because the lease does not exist
        call_rpc(channel, RANGE, key=b"a", revision=999)
        call_rpc(channel, TXN, compare=[exists], success=[txn_op("put", key=b"z")])
        call_rpc(
            channel, TXN, success=[txn_op("range", key=b"z")], failure=[txn_op("range", key=b"y")]
        )
        call_rpc(channel, DELETE_RANGE, key=b"a", range_end=b"c")
        call_rpc(channel, COMPACT, revision=2)
        call_rpc(channel, LEASE_GRANT, TTL=100, ID=77)
        call_rpc(channel, LEASE_REVOKE, ID=77)
        call_rpc(channel, RANGE, metadata=(), key=b"of no trace")


def test_spans_match_etcd(
    members: MemberFactory,
    etcd37_binary: Path,
    kvorum: Path,
    collectors: tuple[FakeOtlpCollector, FakeOtlpCollector],
) -> None:
    for binary, collector in zip((etcd37_binary, kvorum), collectors, strict=True):
        member = start_traced_member(members, binary, collector.port)
        send_requests(member)
        member.stop()  # flushes pending spans
    expected, actual = (collector.list_spans() for collector in collectors)
    for span in (*expected, *actual):
        assert span.attributes.pop("server.port", 0) != 0 or span.kind != 2
    assert actual == expected
    assert len(actual) == 21
    assert collectors[1].resources[0] == collectors[0].resources[0]


def test_sampled_call_starts_new_trace(
    members: MemberFactory, kvorum: Path, collectors: tuple[FakeOtlpCollector, FakeOtlpCollector]
) -> None:
    collector = collectors[0]
    member = start_traced_member(members, kvorum, collector.port, rate=1_000_000)
    with grpc.insecure_channel(member.endpoint.removeprefix("http://")) as channel:
        call_rpc(channel, RANGE, metadata=(), key=b"a")
    member.stop()
    assert "etcdserverpb.KV/Range" in {span.name for span in collector._received}


def test_unreachable_collector_only_logs_errors(members: MemberFactory, kvorum: Path) -> None:
    member = start_traced_member(members, kvorum, 1, rate=1_000_000)
    send_requests(member)
    assert member.stop() == -signal.SIGTERM
    errors = [line for line in member.log_entries() if line["msg"] == "failed to send traces"]
    assert errors


def test_startup_error_names_missing_tracing_extra(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    package = tmp_path / "opentelemetry"
    package.mkdir()
    (package / "__init__.py").write_text("raise ImportError('hidden by the test')")
    member = members(kvorum, flags=["--enable-distributed-tracing"])
    member.spawn({"PYTHONPATH": ":".join((str(tmp_path), *filter(None, sys.path)))})
    assert member.wait_exit() == 1
    assert "pip install opentelemetry-sdk" in member.log_text()


def test_client_propagates_trace_context(
    members: MemberFactory,
    kvorum: Path,
    collectors: tuple[FakeOtlpCollector, FakeOtlpCollector],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The span of each client call is a child of the application's span, and the parent of the
    server's span.

    Background work, such as lease renewal, is not traced.
    """
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider = sdk.TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    # A global provider cannot be removed again, so it would trace all later tests in this process.
    monkeypatch.setattr("kvorum.client.tracing._TRACER", provider.get_tracer("kvorum.client"))
    collector = collectors[0]
    member = start_traced_member(members, kvorum, collector.port)

    async def get_async() -> None:
        async with AsyncClient(member.endpoint) as db:
            await db.get("a")

    with provider.get_tracer("shop").start_as_current_span("order") as order:
        with Client(member.endpoint) as db:
            db.put("a", "")
            with db.lock("l", ttl=1) as lock:
                initial_expiry = lock._expires_at
                wait_for(lambda: lock._expires_at > initial_expiry, "renewal")
            with pytest.raises(LeaseLost):
                db.put("x", "", lease=5)
        asyncio.run(get_async())
    member.stop()
    *client_spans, outer = exporter.get_finished_spans()
    assert outer.context == order.get_span_context()
    assert {span.parent.span_id for span in client_spans} == {outer.context.span_id}
    server_spans = {
        (span.parent_span_id.hex(), span.name) for span in collector._received if span.kind == 2
    }
    assert server_spans >= {(f"{span.context.span_id:016x}", span.name) for span in client_spans}
    names = [span.name.rpartition("/")[2] for span in client_spans]
    assert names.count("Put") == 2
    # The lock's lease is granted within the span of its first transaction.
    assert {"Range", "Txn", "LeaseRevoke"} <= set(names)
    assert "LeaseKeepAlive" not in names
    assert [
        span.attributes["rpc.response.status_code"]
        for span in client_spans
        if not span.status.is_ok
    ]


TRACED_APPLICATION = """
import sys
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor
from kvorum import Client

with Client(sys.argv[1]) as db:
    db.put("a", "")
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter()))
    trace.set_tracer_provider(provider)
    db.get("a")
"""


def test_client_uses_global_provider_that_is_set_later(
    members: MemberFactory, kvorum: Path
) -> None:
    command = [sys.executable, "-c", TRACED_APPLICATION, members(kvorum).start().endpoint]
    spans = subprocess.check_output(command, text=True)
    assert "etcdserverpb.KV/Range" in spans
    assert "etcdserverpb.KV/Put" not in spans
