"""Simulated HTTP between members. Requests reach the real handlers without being serialized."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterable, Iterable, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from kvorum._common.types import MemberID
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER, DB_FORMAT_HEADER
from kvorum._member.peer.http_client import HttpClient, HttpClientResponse
from kvorum._member.raft.codec import decode_snapshot
from kvorum._member.raft.types import Snapshot
from kvorum._member.server.repair.serve_db import DATABASE_PATH, LENGTH_BYTES
from kvorum._member.server.repair.startup.replace_db import DatabaseUnavailableError
from kvorum._wire.http2.server.http_messages import (
    HttpHandler,
    HttpRequest,
    HttpResponse,
    split_request_target,
)
from sim.dial_faults import SLOW_DNS_SECONDS, DialFault

if TYPE_CHECKING:
    from sim.peer_network import PeerNetwork
    from sim.process import SimProcess

_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


class SimHttpClient(HttpClient):
    """Implements the parts of `kvorum._member.peer.http_client.HttpClient` that members use."""

    def __init__(self, network: PeerNetwork, process: SimProcess) -> None:
        self._network = network
        self._process = process

    def count_idle_connections(self, url: str) -> int:
        return 0

    async def wait_for_dns(self, urls: Iterable[str]) -> None:
        """Do nothing, because the names are not real."""

    async def request(
        self,
        method: str,
        url: str,
        path: str,
        *,
        headers: Mapping[str, str] = _NO_HEADERS,
        body: bytes | AsyncIterable[bytes] = b"",
        timeout: float | None,  # noqa: ASYNC109
        max_body: int = 1 << 20,
    ) -> HttpClientResponse:
        assert isinstance(body, bytes), "streamed requests are not simulated"
        bare_path, query = split_request_target(path)
        header_list = [(name.lower(), value) for name, value in headers.items()]
        header_list.append(("host", url.partition("://")[2]))
        request = HttpRequest(method, bare_path, query, header_list, body, "1.1")
        future: asyncio.Future[HttpClientResponse] = self._process.loop.create_future()
        scheduler, network = self._network.scheduler, self._network
        scheduler.call_later(
            network.sample_http_latency(), self._deliver_request, url, request, future
        )
        async with asyncio.timeout(timeout):
            return await future

    def _deliver_request(
        self,
        url: str,
        request: HttpRequest,
        future: asyncio.Future[HttpClientResponse],
        *,
        late: bool = False,
    ) -> None:
        server = self._network.http_servers.get(url)
        fault = None if server is None else self._get_dial_fault(server)
        if server is None or not server.process.alive or fault is DialFault.REFUSED:
            self._send_to_client(
                lambda: _fail_future(future, ConnectionRefusedError(f"{url}: refused"))
            )
        elif fault is DialFault.SLOW_DNS and not late:
            self._network.scheduler.call_later(
                SLOW_DNS_SECONDS, partial(self._deliver_request, late=True), url, request, future
            )
        elif self._is_reachable(server):
            server.process.spawn_task(self._serve_request(server, request, future))

    def _get_dial_fault(self, server: SimPeerServer) -> DialFault | None:
        local_id = self._network.find_member_id(self._process)
        return (
            None if local_id is None else self._network.firewall.get_fault(local_id, server.member)
        )

    def _is_reachable(self, server: SimPeerServer) -> bool:
        """Return whether both the request and its response can get through."""
        local_id, remote_id = self._network.find_member_id(self._process), server.member
        network = self._network
        return local_id is None or (
            network.can_send_request(local_id, remote_id)
            and network.can_deliver(remote_id, local_id)
        )

    async def _serve_request(
        self,
        server: SimPeerServer,
        request: HttpRequest,
        future: asyncio.Future[HttpClientResponse],
    ) -> None:
        response: Any = server.handle(request)
        if inspect.isawaitable(response):
            response = await response
        assert isinstance(response, HttpResponse)
        body = response.body
        if not isinstance(body, bytes):
            assert callable(body), "iterators are not simulated"
            writer = BufferedResponseWriter()
            body(writer)  # type: ignore[arg-type] # duck-typed fake
            await writer.ended.wait()
            body = bytes(writer.body)
        headers = {name.lower(): value for name, value in response.headers}
        reply = HttpClientResponse(response.status, headers, body)
        if self._is_reachable(server):
            self._send_to_client(lambda: None if future.done() else future.set_result(reply))

    def _send_to_client(self, callback: Any) -> None:
        network = self._network
        network.scheduler.call_later(network.sample_http_latency(), callback, process=self._process)


class BufferedResponseWriter:
    """A ``ResponseWriter`` that buffers the entire body. If the response is aborted, the body is
    empty."""

    def __init__(self) -> None:
        self.body = bytearray()
        self.ended = asyncio.Event()
        self.backlog = 0
        self.on_writable: object = None
        self.on_cancel: object = None

    def write(self, data: bytes) -> None:
        self.body += data

    def end(self) -> None:
        self.ended.set()

    def abort(self) -> None:
        self.body.clear()
        self.ended.set()


async def download_database(http: SimHttpClient, url: str, cluster: str, target: Path) -> Snapshot:
    """Simulate `kvorum._member.server.repair.startup.replace_db._download_database`."""
    headers = {CLUSTER_ID_HEADER: cluster, DB_FORMAT_HEADER: RAW_COPY_FORMAT}
    reply = await http.request("GET", url, DATABASE_PATH, headers=headers, timeout=5.0)
    if reply.status != 200 or not reply.body:
        raise DatabaseUnavailableError(f"status {reply.status}", is_final=reply.status == 404)
    end = LENGTH_BYTES + int.from_bytes(reply.body[:LENGTH_BYTES], "big")
    await asyncio.to_thread(target.write_bytes, reply.body[end:])
    return decode_snapshot(reply.body[LENGTH_BYTES:end])


class SimPeerServer:
    """Routes the requests that a process receives at its peer URL."""

    def __init__(
        self, process: SimProcess, member: MemberID, routes: Mapping[str, HttpHandler]
    ) -> None:
        self.process = process
        self.member = member
        self._routes = routes

    def handle(self, request: HttpRequest) -> Any:
        handler = self._routes.get(request.path)
        if handler is None:
            prefixes = [p for p in self._routes if p.endswith("/") and request.path.startswith(p)]
            if not prefixes:
                return HttpResponse(404, b"404 page not found\n")
            handler = self._routes[max(prefixes, key=len)]
        return handler(request)


def _fail_future(future: asyncio.Future[HttpClientResponse], error: OSError) -> None:
    if not future.done():
        future.set_exception(error)
