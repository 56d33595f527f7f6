"""What members ask of each other over HTTP: their real handlers, without the bytes of HTTP/1.1."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncIterable, Mapping
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final

from kvorum.common.h2.server.http import HttpHandler, HttpRequest, HttpResponse, split_target
from kvorum.common.types import MemberID
from kvorum.member.backend.image import FORMAT
from kvorum.member.peer.handshake import CLUSTER_ID, IMAGES
from kvorum.member.peer.http_client import HttpClient, HttpReply
from kvorum.member.raft.codec import decode_snapshot
from kvorum.member.raft.types import Snapshot
from kvorum.member.server.repair.replace_db import NoDatabase
from kvorum.member.server.repair.serve_db import LENGTH_BYTES, PATH
from sim.doors import LATE, Door

if TYPE_CHECKING:
    from sim.network import Network
    from sim.process import Process

_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


class SimHttp(HttpClient):
    """`kvorum.member.peer.http_client.HttpClient`, as far as it is used."""

    def __init__(self, network: Network, process: Process) -> None:
        self._network = network
        self._process = process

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
    ) -> HttpReply:
        assert isinstance(body, bytes), "streamed requests are not simulated"
        plain, query = split_target(path)
        named = [(name.lower(), value) for name, value in headers.items()]
        named.append(("host", url.partition("://")[2]))
        request = HttpRequest(method, plain, query, named, body, "1.1")
        answer: asyncio.Future[HttpReply] = self._process.loop.create_future()
        world, network = self._network.world, self._network
        world.after(network.latency(), self._arrive, url, request, answer)
        async with asyncio.timeout(timeout):
            return await answer

    def _arrive(
        self,
        url: str,
        request: HttpRequest,
        answer: asyncio.Future[HttpReply],
        *,
        late: bool = False,
    ) -> None:
        site = self._network.sites.get(url)
        door = None if site is None else self._door(site)
        if site is None or not site.process.alive or door is Door.REFUSES:
            self._back(lambda: _fail(answer, ConnectionRefusedError(f"{url}: refused")))
        elif door is Door.LATE and not late:
            self._network.world.after(LATE, partial(self._arrive, late=True), url, request, answer)
        elif self._open(site):
            site.process.spawn(self._serve(site, request, answer))

    def _door(self, site: Site) -> Door | None:
        mine = self._network.id_of(self._process)
        return None if mine is None else self._network.doors.kind(mine, site.member)

    def _open(self, site: Site) -> bool:
        """Both ways: a connection that hears no answers is none."""
        mine, theirs = self._network.id_of(self._process), site.member
        network = self._network
        return mine is None or (network.takes(mine, theirs) and network.reaches(theirs, mine))

    async def _serve(
        self, site: Site, request: HttpRequest, answer: asyncio.Future[HttpReply]
    ) -> None:
        response: Any = site.handle(request)
        if inspect.isawaitable(response):
            response = await response
        assert isinstance(response, HttpResponse)
        body = response.body
        if not isinstance(body, bytes):
            assert callable(body), "iterators are not simulated"
            writer = Collected()
            body(writer)  # type: ignore[arg-type] # it has what is used of one
            await writer.ended.wait()
            body = bytes(writer.body)
        headers = {name.lower(): value for name, value in response.headers}
        reply = HttpReply(response.status, headers, body)
        if self._open(site):
            self._back(lambda: None if answer.done() else answer.set_result(reply))

    def _back(self, work: Any) -> None:
        network = self._network
        network.world.after(network.latency(), work, process=self._process)


class Collected:
    """A ``ResponseWriter`` whose response arrives as a whole. One that is broken off is empty."""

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


async def download(http: SimHttp, url: str, cluster: str, target: Path) -> Snapshot:
    """`kvorum.member.server.repair.replace_db._download`."""
    headers = {CLUSTER_ID: cluster, IMAGES: FORMAT}
    reply = await http.request("GET", url, PATH, headers=headers, timeout=5.0)
    if reply.status != 200 or not reply.body:
        raise NoDatabase(f"status {reply.status}", is_final=reply.status == 404)
    end = LENGTH_BYTES + int.from_bytes(reply.body[:LENGTH_BYTES], "big")
    await asyncio.to_thread(target.write_bytes, reply.body[end:])
    return decode_snapshot(reply.body[LENGTH_BYTES:end])


class Site:
    """What a process serves at its peer URL."""

    def __init__(
        self, process: Process, member: MemberID, routes: Mapping[str, HttpHandler]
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


def _fail(answer: asyncio.Future[HttpReply], error: OSError) -> None:
    if not answer.done():
        answer.set_exception(error)
