"""The proxy's plain HTTP: the health and the metrics of the cluster, and its own."""

from __future__ import annotations

import asyncio
import json
from contextlib import suppress

from kvorum.client.errors import NO_TOKEN
from kvorum.client.methods import RANGE
from kvorum.common.errors import Code
from kvorum.common.h2.core.status import RpcError
from kvorum.common.h2.server import HttpHandler, HttpRequest, HttpResponse
from kvorum.common.h2.server.budget import MemoryBudget
from kvorum.common.h2.server.http import not_found, text_response
from kvorum.common.instruments import Registry
from kvorum.common.pb import etcdserverpb as pb
from kvorum.common.telemetry import GrpcMetrics, MemoryMetrics
from kvorum.member.api.http.kit import PLAIN_TEXT, only_get
from kvorum.member.api.http.metrics import CONTENT_TYPE, Exposition, process_registry
from kvorum.member.api.http.profiling import profile_routes
from kvorum.member.api.rpc.call_metrics import follow_methods
from kvorum.member.peer.http_client import HttpClient
from kvorum.member.server.upkeep.metrics import follow_budget
from kvorum.proxy.service import Proxy

_METRICS = ("Content-Type", CONTENT_TYPE)


def http_handler(
    proxy: Proxy, client: HttpClient, budget: MemoryBudget, *, pprof: bool
) -> HttpHandler:
    """Return the handler for all paths. ``client`` fetches the metrics of a member."""
    exposition = Exposition([_registry(proxy, budget), process_registry()])

    async def health(request: HttpRequest) -> HttpResponse:
        try:
            async with asyncio.timeout(1):
                await proxy.ask(RANGE.path, pb.RangeRequest(key=b"a"))
        except (RpcError, TimeoutError) as error:
            text = getattr(error, "message", "context deadline exceeded")
            # A cluster that requires authentication has answered, too.
            if getattr(error, "code", 0) != Code.PERMISSION_DENIED and text not in NO_TOKEN:
                reason = json.dumps(f"GET ERROR:{text}")
                return text_response(503, f'{{"health":"false","reason":{reason}}}')
        return HttpResponse(200, b'{"health":"true","reason":""}', [PLAIN_TEXT])

    async def member_metrics(request: HttpRequest) -> HttpResponse:
        for url in list(map(str, proxy.upstream.urls)):
            with suppress(OSError, ValueError):
                page = await client.request("GET", url, "/metrics", timeout=5, max_body=1 << 25)
                return HttpResponse(page.status, page.body, [_METRICS])
        return text_response(500, "Internal server error")

    routes = profile_routes() if pprof else {}
    routes["/health"] = routes["/proxy/health"] = only_get(health)
    routes["/metrics"] = member_metrics
    routes["/proxy/metrics"] = lambda _: HttpResponse(200, exposition.render(), [_METRICS])
    return lambda request: routes[request.path](request) if request.path in routes else not_found()


def _registry(proxy: Proxy, budget: MemoryBudget) -> Registry:
    registry, cache, hub = Registry(), proxy.cache, proxy.watches
    follow_methods(GrpcMetrics(registry, extensive=False), proxy.methods)
    follow_budget(MemoryMetrics(registry), budget)
    for kind, name, text, source in (
        ("gauge", "watchers_coalescing", "Merged watches.", lambda: hub.joined - hub.feed_count),
        ("counter", "events_coalescing", "Events of merged watches.", lambda: hub.merged_events),
        ("gauge", "cache_keys", "Ranges in the cache.", lambda: len(cache.entries)),
        ("gauge", "cache_hits", "Reads from the cache.", lambda: cache.hits),
        ("gauge", "cache_misses", "Serializable reads from the cluster.", lambda: cache.misses),
    ):
        registry.sampled(kind, f"etcd_grpc_proxy_{name}_total", text, source)
    return registry
