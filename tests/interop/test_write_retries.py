"""Once a write may be in the log, no response makes etcd's Go client repeat it."""

from __future__ import annotations

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import pytest

from harness.failpoint_client import FailpointClient
from harness.grpc_client import PUT, RANGE, GrpcClient
from harness.heavyload import build_heavyload
from harness.member_process import MemberFactory
from harness.process_cluster import call_member
from tests.integration.operations.proxy.proxy_harness import (
    create_proxy_process,
    start_gateway_or_proxy,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("route", ["direct", "gateway", "grpc-proxy"])
def test_put_that_reaches_its_deadline_is_applied_once(
    members: MemberFactory, kvorum: Path, route: str
) -> None:
    client = build_heavyload()
    member = members(kvorum)
    failpoints = FailpointClient(member)
    member.start()
    failpoints.fetch_names()
    target = member if route == "direct" else start_gateway_or_proxy(members, route, [member])
    failpoints.set("beforeApplyOneEntryNormal", 'sleep("1h")')
    subprocess.run([client, "timed-out-puts", target.endpoint, "--size=100"], check=True)
    failpoints.clear("beforeApplyOneEntryNormal")
    call_member(member, PUT, key=b"last")
    kvs = call_member(member, RANGE, key=b"once/", range_end=b"once0").kvs
    assert [kv.version for kv in kvs] == [1] * 100


@pytest.mark.parametrize("code", [grpc.StatusCode.CANCELLED, grpc.StatusCode.DEADLINE_EXCEEDED])
def test_proxy_does_not_pass_on_a_status_that_repeats_writes(
    members: MemberFactory, code: grpc.StatusCode
) -> None:
    """The server stands for a load balancer that gives up after it has forwarded a request."""
    requests = []

    def fail(request: bytes, context: grpc.ServicerContext) -> None:
        requests.append(request)
        context.abort(code, "gave up")

    handlers = dict.fromkeys(("Put", "Range"), grpc.unary_unary_rpc_method_handler(fail))
    service = grpc.method_handlers_generic_handler("etcdserverpb.KV", handlers)
    server = grpc.server(ThreadPoolExecutor(), [service])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        proxy = create_proxy_process(members, "grpc-proxy", f"--endpoints=127.0.0.1:{port}").start()
        with GrpcClient(proxy.endpoint) as client:
            put = PUT.request(key=b"k", value=b"v").SerializeToString()
            assert client.call_raw(PUT.path, put).code == "UNAVAILABLE"
            assert requests.count(put) == 1
            assert client.call_raw(RANGE.path, b"").code == code.name
    finally:
        server.stop(None).wait()
