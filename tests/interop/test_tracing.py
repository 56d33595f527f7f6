"""The spans that a member sends to a collector, and those of a real etcd 3.7 for the same calls."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest

from kvorum import AsyncClient, Client, Lost
from kvorum.common.pb import etcdserverpb as pb
from tests.harness.embedded import op
from tests.harness.member import Member, MemberFactory
from tests.harness.rpc import (
    COMPACT,
    DELETE_RANGE,
    LEASE_GRANT,
    LEASE_REVOKE,
    PUT,
    RANGE,
    TXN,
    Rpc,
)
from tests.harness.wait import wait_for

collector = pytest.importorskip(
    "opentelemetry.proto.collector.trace.v1.trace_service_pb2", reason="the extra is not installed"
)

TRACE, PARENT = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
WITH_PARENT = (("traceparent", f"00-{TRACE}-{PARENT}-01"),)


class Span(NamedTuple):
    """What is the same for both servers."""

    name: str
    parent: str
    kind: int
    status: int
    attributes: dict[str, Any]
    events: list[str]


class Collector:
    """Takes spans by OTLP."""

    def __init__(self) -> None:
        self.resources: list[dict[str, Any]] = []
        self._found: list[Any] = []
        handler = grpc.unary_unary_rpc_method_handler(
            self._export,
            collector.ExportTraceServiceRequest.FromString,
            collector.ExportTraceServiceResponse.SerializeToString,
        )
        service = "opentelemetry.proto.collector.trace.v1.TraceService"
        self.server = grpc.server(ThreadPoolExecutor(1))
        self.server.add_generic_rpc_handlers(
            (grpc.method_handlers_generic_handler(service, {"Export": handler}),)
        )
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()

    def _export(self, request: Any, context: Any) -> Any:
        for of_resource in request.resource_spans:
            self.resources.append(_values(of_resource.resource.attributes))
            for scope in of_resource.scope_spans:
                self._found += scope.spans
        return collector.ExportTraceServiceResponse()

    def spans(self) -> list[Span]:
        """Those of `TRACE`, each after the one that it is in."""
        mine = [span for span in self._found if span.trace_id.hex() == TRACE]
        names = {span.span_id: span.name for span in mine}
        mine.sort(key=lambda span: (span.start_time_unix_nano, span.kind != 2))
        return [
            Span(
                span.name,
                names.get(span.parent_span_id, span.parent_span_id.hex()),
                span.kind,
                span.status.code,
                _values(span.attributes),
                [event.name for event in span.events],
            )
            for span in mine
        ]


def _values(attributes: Any) -> dict[str, Any]:
    return {one.key: getattr(one.value, one.value.WhichOneof("value")) for one in attributes}


@pytest.fixture
def collectors() -> Iterator[tuple[Collector, Collector]]:
    made = Collector(), Collector()
    yield made
    for one in made:
        one.server.stop(None)


def traced(members: MemberFactory, binary: Path, to: int, rate: int = 0) -> Member:
    flags = [
        "--enable-distributed-tracing",
        f"--distributed-tracing-address=127.0.0.1:{to}",
        f"--distributed-tracing-sampling-rate={rate}",
        "--distributed-tracing-service-name=store",
        "--distributed-tracing-instance-id=first",
    ]
    return members(binary, flags=flags).start()


def call(channel: grpc.Channel, rpc: Rpc, metadata: Any = WITH_PARENT, **fields: Any) -> None:
    method = channel.unary_unary(rpc.path)
    with suppress(grpc.RpcError):  # the span tells of it
        method(rpc.request(**fields).SerializeToString(), timeout=20, metadata=metadata)


def story(member: Member) -> None:
    exists = pb.Compare(key=b"q", target=pb.Compare.VERSION, result=pb.Compare.GREATER)
    with grpc.insecure_channel(member.endpoint.removeprefix("http://")) as channel:
        call(channel, PUT, key=b"a", value=b"secret")
        call(channel, RANGE, key=b"a", range_end=b"b", limit=3, keys_only=True)
        call(channel, PUT)  # no key
        call(channel, PUT, key=b"x", lease=5)  # no such lease
        call(channel, RANGE, key=b"a", revision=999)
        call(channel, TXN, compare=[exists], success=[op("put", key=b"z")])
        call(channel, TXN, success=[op("range", key=b"z")], failure=[op("range", key=b"y")])
        call(channel, DELETE_RANGE, key=b"a", range_end=b"c")
        call(channel, COMPACT, revision=2)
        call(channel, LEASE_GRANT, TTL=100, ID=77)
        call(channel, LEASE_REVOKE, ID=77)
        call(channel, RANGE, metadata=(), key=b"of no trace")


def test_spans_are_those_of_etcd(
    members: MemberFactory, new_etcd: Path, kvorum: Path, collectors: tuple[Collector, Collector]
) -> None:
    for binary, to in zip((new_etcd, kvorum), collectors, strict=True):
        member = traced(members, binary, to.port)
        story(member)
        member.stop()  # it sends what waits
    old, new = (to.spans() for to in collectors)
    for span in (*old, *new):
        assert span.attributes.pop("server.port", 0) != 0 or span.kind != 2
    assert new == old
    assert len(new) == 21
    assert collectors[1].resources[0] == collectors[0].resources[0]


def test_a_share_of_the_calls_begins_a_trace(
    members: MemberFactory, kvorum: Path, collectors: tuple[Collector, Collector]
) -> None:
    to = collectors[0]
    member = traced(members, kvorum, to.port, rate=1_000_000)
    with grpc.insecure_channel(member.endpoint.removeprefix("http://")) as channel:
        call(channel, RANGE, metadata=(), key=b"a")
    member.stop()
    assert "etcdserverpb.KV/Range" in {span.name for span in to._found}


def test_a_collector_that_is_gone_harms_nobody(members: MemberFactory, kvorum: Path) -> None:
    member = traced(members, kvorum, 1, rate=1_000_000)
    story(member)
    assert member.stop() == -signal.SIGTERM
    told = [line for line in member.log_entries() if line["msg"] == "failed to send traces"]
    assert told


def test_without_the_extra_a_start_says_what_is_missing(
    members: MemberFactory, kvorum: Path, tmp_path: Path
) -> None:
    package = tmp_path / "opentelemetry"
    package.mkdir()
    (package / "__init__.py").write_text("raise ImportError('hidden by the test')")
    member = members(kvorum, flags=["--enable-distributed-tracing"])
    member.spawn({"PYTHONPATH": ":".join((str(tmp_path), *filter(None, sys.path)))})
    assert member.wait_exit() == 1
    assert "pip install 'kvorum[tracing]'" in member.log_text()


def test_a_client_of_ours_says_which_span_it_is_in(
    members: MemberFactory, kvorum: Path, collectors: tuple[Collector, Collector]
) -> None:
    """Each of its calls is a span in that of the program, and what the server did is in the call's.
    What goes on by itself, as the renewal of a lease, has none."""
    sdk = pytest.importorskip("opentelemetry.sdk.trace")
    from opentelemetry import trace
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

    exporter = InMemorySpanExporter()
    provider = sdk.TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    to = collectors[0]
    member = traced(members, kvorum, to.port)

    async def ask() -> None:
        async with AsyncClient(member.endpoint) as db:
            await db.get("a")

    with provider.get_tracer("shop").start_as_current_span("order") as order:
        with Client(member.endpoint) as db:
            db.put("a", "")
            with db.lock("l", ttl=1) as lock:
                granted = lock._until
                wait_for(lambda: lock._until > granted, "renewal")
            with pytest.raises(Lost):
                db.put("x", "", lease=5)
        asyncio.run(ask())
    member.stop()
    *mine, outer = exporter.get_finished_spans()
    assert outer.context == order.get_span_context()
    assert {span.parent.span_id for span in mine} == {outer.context.span_id}
    served = {(span.parent_span_id.hex(), span.name) for span in to._found if span.kind == 2}
    assert served >= {(f"{span.context.span_id:016x}", span.name) for span in mine}
    names = [span.name.rpartition("/")[2] for span in mine]
    assert names.count("Put") == 2
    assert {"Range", "LeaseGrant", "Txn", "LeaseRevoke"} <= set(names)
    assert "LeaseKeepAlive" not in names
    assert [span.attributes["rpc.response.status_code"] for span in mine if not span.status.is_ok]
