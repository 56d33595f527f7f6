"""Simulates HTTP requests between in-process members without using sockets. Partitions in the fake
network also block these requests."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from kvorum._wire.http2.server.http_messages import HttpRequest, HttpResponse

if TYPE_CHECKING:
    from harness.inprocess_cluster import InProcessCluster, InProcessNode


class FakeHttpResponse(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


class FakePeerHttpClient:
    """One member's HTTP client for requests to its peers."""

    def __init__(self, cluster: InProcessCluster, name: str) -> None:
        self._cluster = cluster
        self._name = name

    def count_idle_connections(self, url: str) -> int:
        return 0

    async def wait_for_dns(self, urls: object) -> None:
        """Do nothing, because the names are not real."""

    async def request(
        self,
        method: str,
        url: str,
        path: str,
        *,
        headers: Mapping[str, str] = {},
        body: bytes = b"",
        timeout: float,  # noqa: ASYNC109
        max_body: int = 1 << 20,
    ) -> FakeHttpResponse:
        await asyncio.sleep(0)
        target = self._find_target_node(url)
        request_headers = [(name.lower(), value) for name, value in headers.items()]
        request = HttpRequest(method, path, "", request_headers, body, "1.1")
        async with asyncio.timeout(timeout):
            response = await _dispatch_request(target, request)
        assert isinstance(response.body, bytes)
        assert len(response.body) <= max_body
        response_headers = {name.lower(): value for name, value in response.headers}
        return FakeHttpResponse(response.status, response_headers, response.body)

    def _find_target_node(self, url: str) -> InProcessNode:
        cluster = self._cluster
        name = next((name for name, peer in cluster.peer_urls.items() if peer == url), None)
        node = cluster.nodes.get(name or "")
        if node is None or not node.running:
            raise ConnectionRefusedError(url)
        source = cluster.nodes[self._name]
        if source.running and not cluster.network.can_reach(source.id, node.id):
            raise ConnectionResetError(url)
        return node


async def _dispatch_request(node: InProcessNode, request: HttpRequest) -> HttpResponse:
    routes = node.server.get_peer_routes()
    handler = routes.get(request.path) or next(
        (routes[p] for p in routes if p.endswith("/") and request.path.startswith(p)), None
    )
    if handler is None:
        return HttpResponse(404)
    response = handler(request)
    return response if isinstance(response, HttpResponse) else await response
