"""The proxy's HTTP endpoints: health and metrics, both for the cluster and for the proxy itself."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

from kvorum._common.errors import Code
from kvorum._common.metrics.definitions import GrpcMetrics, MemoryBudgetMetrics
from kvorum._common.metrics.types import MetricRegistry
from kvorum._member.api.http.handler_utils import TEXT_CONTENT_TYPE, require_get_method
from kvorum._member.api.http.pprof_handlers import build_pprof_routes
from kvorum._member.api.http.prometheus_exposition import (
    CONTENT_TYPE,
    PrometheusTextRenderer,
    build_process_metrics,
)
from kvorum._member.api.rpc.call_metrics import register_grpc_metrics
from kvorum._member.peer.http_client import HttpClient
from kvorum._member.server.observability.apply_metrics import bind_memory_budget_metrics
from kvorum._operations.proxy.grpc_service import GrpcProxy
from kvorum._wire.http2.core.grpc_headers import RpcError
from kvorum._wire.http2.server import HttpHandler, HttpRequest, HttpResponse
from kvorum._wire.http2.server.http_messages import not_found_response, text_response
from kvorum._wire.http2.server.memory_budget import MemoryBudget
from kvorum._wire.pb import etcdserverpb as pb
from kvorum.client.errors import INVALID_TOKEN_MESSAGES
from kvorum.client.rpc_methods import RANGE

_METRICS_CONTENT_TYPE = ("Content-Type", CONTENT_TYPE)


def create_http_handler(
    proxy: GrpcProxy, client: HttpClient, budget: MemoryBudget, *, pprof: bool
) -> HttpHandler:
    """Return the handler for all paths. ``client`` fetches the metrics of a member."""
    exposition = PrometheusTextRenderer(
        [_build_metrics_registry(proxy, budget), build_process_metrics()]
    )

    async def handle_health(request: HttpRequest) -> HttpResponse:
        try:
            async with asyncio.timeout(1):
                await proxy.send_request(RANGE.path, pb.RangeRequest(key=b"a"))
        except (RpcError, TimeoutError) as error:
            message = getattr(error, "message", "context deadline exceeded")
            # An authentication error also shows that the cluster is responding.
            if (
                getattr(error, "code", 0) != Code.PERMISSION_DENIED
                and message not in INVALID_TOKEN_MESSAGES
            ):
                reason = json.dumps(f"GET ERROR:{message}")
                return text_response(503, f'{{"health":"false","reason":{reason}}}')
        return HttpResponse(200, b'{"health":"true","reason":""}', [TEXT_CONTENT_TYPE])

    async def handle_member_metrics(request: HttpRequest) -> HttpResponse:
        for url in list(map(str, proxy.upstream.urls)):
            with suppress(OSError, ValueError):
                response = await client.request("GET", url, "/metrics", timeout=5, max_body=1 << 25)
                return HttpResponse(response.status, response.body, [_METRICS_CONTENT_TYPE])
        return text_response(500, "Internal server error")

    routes = build_pprof_routes() if pprof else {}
    routes["/health"] = routes["/proxy/health"] = require_get_method(handle_health)
    routes["/metrics"] = handle_member_metrics
    routes["/proxy/metrics"] = lambda _: HttpResponse(
        200, exposition.render(), [_METRICS_CONTENT_TYPE]
    )
    return lambda request: (
        routes[request.path](request) if request.path in routes else not_found_response()
    )


def _build_metrics_registry(proxy: GrpcProxy, budget: MemoryBudget) -> MetricRegistry:
    registry, cache, coalescer = MetricRegistry(), proxy.cache, proxy.watches
    register_grpc_metrics(GrpcMetrics(registry, extensive=False), proxy.methods)
    bind_memory_budget_metrics(MemoryBudgetMetrics(registry), budget)
    for kind, name, description, source in (
        (
            "gauge",
            "watchers_coalescing",
            "Merged watches.",
            lambda: coalescer.watcher_count - coalescer.feed_count,
        ),
        (
            "counter",
            "events_coalescing",
            "Events of merged watches.",
            lambda: coalescer.merged_events,
        ),
        ("gauge", "cache_keys", "Ranges in the cache.", lambda: len(cache.entries)),
        ("gauge", "cache_hits", "Reads from the cache.", lambda: cache.hits),
        ("gauge", "cache_misses", "Serializable reads from the cluster.", lambda: cache.misses),
    ):
        registry.register_callback_metric(
            kind, f"etcd_grpc_proxy_{name}_total", description, source
        )
    return registry
