"""Handle the requests of other members on the peer port."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Final

from kvorum.common.h2.core import Limits
from kvorum.common.h2.server import GrpcServer
from kvorum.common.h2.server.chunks import chunks
from kvorum.common.h2.server.http import (
    PLAIN_TEXT,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    HttpResult,
    ResponseWriter,
    method_not_allowed,
    not_found,
    refuse_size,
    text_response,
)
from kvorum.common.pb import raftpb
from kvorum.common.pb.fields import count_fields, layout_of
from kvorum.common.types import MemberID
from kvorum.member.backend.image import FORMAT
from kvorum.member.peer import handshake, reverse
from kvorum.member.peer.context import VOTES
from kvorum.member.peer.handshake import CLUSTER_ID, SERVER_VERSION, StreamKind
from kvorum.member.peer.interface import RemovedMember, WrongMember
from kvorum.member.peer.peers import Peer
from kvorum.member.peer.rafthttp import Rafthttp
from kvorum.member.peer.snapshot_receiver import SnapshotReceiver
from kvorum.member.peer.snapshot_sender import IMAGE_PATH, INDEX_PATH
from kvorum.member.raft.codec import decode_message
from kvorum.member.raft.errors import DecodeError
from kvorum.member.raft.types import LOCAL_MSGS, MsgType

PEER_LIMITS: Final = Limits(
    # For a single posted message. Snapshots arrive as streams, and do not have this limit.
    max_http_body=32 * 1024 * 1024,
    header_timeout=5.0,
    http_idle_timeout=5.0,
    write_stall_timeout=5.0,
    handshake_timeout=10.0,
    # Fewer than for client listeners, so that clients cannot block other members.
    spare_files=50,
)
"""For the peer listener. Like etcd, it closes connections that are idle for 5 s."""

MAX_FIELDS: Final = 200_000
"""Maximum number of fields in a posted message. A megabyte of small entries has half as many."""
MAX_OTHER_BODY: Final = 128 << 10
"""Maximum bytes in the body of a request that is neither a Raft message nor a snapshot. Such
bodies are JSON or protobuf, which grow many times larger when they are parsed. That blocks the
event loop, and the memory budget does not count the sidecar's copies."""

_PIPELINE: Final = "/raft"
_STREAMS: Final = "/raft/stream/"
_SNAPSHOT: Final = "/raft/snapshot"
_UPLOADS: Final = (_SNAPSHOT, IMAGE_PATH, INDEX_PATH)
_PROBING: Final = "/raft/probing"
_REFUSAL_MESSAGES: Final = {
    handshake.INCOMPATIBLE_VERSION: "failed version compatibility check",
    handshake.CLUSTER_ID_MISMATCH: "request cluster ID mismatch",
    handshake.HISTORY_MISMATCH: "rejected a member with another history",
}
_BROWSER_HEADERS: Final = frozenset(("origin", "referer", "accept-language", "sec-fetch-mode"))
"""Browsers send at least one of these, whatever a page does, and members send none. Otherwise, a
page could use DNS rebinding to propose entries, or to read those that a leader sends."""


def _has_too_many_fields(message: bytes) -> bool:
    return count_fields(layout_of(raftpb.Message.DESCRIPTOR), message, MAX_FIELDS) > MAX_FIELDS


def wants_body_stream(request: HttpRequest) -> bool:
    """Whether the listener should provide a request's body in pieces, as ``request.source``. This
    is the case for databases, which are too large for memory."""
    return request.path in _UPLOADS and request.method == "POST"


def takes_upgrade(request: HttpRequest) -> bool:
    """Whether the listener should hand over a connection, because a peer that this member cannot
    connect to has opened it for this member's requests."""
    return request.path.startswith(reverse.PATH) and request.header("upgrade") == reverse.PROTOCOL


class PeerService:
    """The HTTP handler of the peer port. `handle` serves the transport's own paths, and those added
    with `mount`. The listener should use `PEER_LIMITS`, `wants_body_stream` and `takes_upgrade`."""

    def __init__(self, transport: Rafthttp) -> None:
        self._transport = transport
        self._ctx = transport.ctx
        self._lg = self._ctx.lg.bind(local_member_id=self._ctx.local_name)
        self._receiver = SnapshotReceiver(self._ctx)
        self._routes: dict[str, HttpHandler] = {
            _PIPELINE: self._post,
            **dict.fromkeys(_UPLOADS, self._snapshot),
            _PROBING: self._probe,
            _STREAMS: self._stream,
            reverse.PATH: self._reverse,
        }
        """The handlers by path. A path that ends with a slash also matches all paths below it."""

    def mount(self, path: str, handler: HttpHandler) -> None:
        """Use ``handler`` for a path, and for all paths below it if it ends with a slash."""
        assert path not in self._routes, f"{path} already has a handler"
        self._routes[path] = handler

    def serve_by(self, listener: GrpcServer) -> None:
        """Have ``listener`` also serve the connections that this member opens for a peer's
        requests."""
        self._ctx.serve = listener.adopt

    def handle(self, request: HttpRequest) -> HttpResult:
        """Handle any request on the peer port."""
        if any(name in _BROWSER_HEADERS for name, _ in request.headers):
            return text_response(403, "the peer port is for other members, not for browsers")
        if len(request.body) > MAX_OTHER_BODY and request.path not in (_PIPELINE, *_UPLOADS):
            return refuse_size(request)
        handler = self._routes.get(request.path) or self._above(request.path)
        return not_found() if handler is None else handler(request)

    def _above(self, path: str) -> HttpHandler | None:
        """Return the handler of the nearest path above that ends with a slash."""
        folders = (route for route in self._routes if route.endswith("/"))
        return next((self._routes[one] for one in folders if path.startswith(one)), None)

    # --- for all requests -----------------------------------------------------------------------

    def _with_cluster_id(self, response: HttpResponse) -> HttpResponse:
        response.headers.append((CLUSTER_ID, self._ctx.us.cluster_text))
        return response

    def _check(self, headers: Mapping[str, str]) -> HttpResponse | None:
        """Return the 412 response for an incompatible sender, or None if it is compatible."""
        us = self._ctx.us
        refusal = handshake.check_compatibility(us, headers)
        if refusal is None:
            return None
        if refusal.text == handshake.HISTORY_MISMATCH:
            self._meet(headers)  # this member may be the one that has to stop
        self._lg.warn(
            _REFUSAL_MESSAGES[refusal.text],
            local_member_cluster_id=us.cluster_text,
            local_member_server_version=us.version,
            local_member_server_minimum_cluster_version=us.min_cluster,
            remote_peer_server_name=headers.get("x-server-from", ""),
            remote_peer_server_version=headers.get("x-server-version", ""),
            remote_peer_server_minimum_cluster_version=headers.get("x-min-cluster-version", ""),
            remote_peer_cluster_id=headers.get("x-etcd-cluster-id", ""),
            error=refusal.reason,
        )
        return text_response(412, refusal.text)

    def _meet(self, headers: Mapping[str, str]) -> None:
        """Report the sender, and remember it if it is not a peer, so that raft can respond."""
        found = handshake.sender_of(headers)
        if found is None or self._ctx.host.is_removed(found[0]):
            return
        try:
            self._transport.add_remote(*found)
        except ValueError as error:
            self._ctx.lg.warn(
                "ignored malformed peer URLs", remote_peer_id=f"{found[0]:x}", error=error
            )
            return
        self._ctx.host.report_sender(*found)

    # --- one message ----------------------------------------------------------------------------

    def _post(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return method_not_allowed("POST")
        headers = dict(request.headers)
        refusal = self._check(headers)
        if refusal is not None:
            return self._with_cluster_id(refusal)
        self._meet(headers)
        return self._with_cluster_id(self._take(request))

    def _take(self, request: HttpRequest) -> HttpResponse:
        """Pass the posted message to the host."""
        ctx = self._ctx
        try:
            if len(request.body) > MAX_FIELDS and _has_too_many_fields(request.body):
                raise DecodeError("too many fields")
            message = decode_message(request.body)
        except DecodeError as error:
            ctx.metrics.received_failures.with_labels(request.peer).value += 1
            self._lg.warn("failed to unmarshal Raft message", error=error)
            return text_response(400, "error unmarshalling raft message")
        if message.type is MsgType.SNAP:
            return text_response(400, "wrong raft message type")
        received = ctx.metrics.received_bytes.with_labels(f"{message.from_:x}")
        received.value += len(request.body)
        # Local messages also get 204, because etcd members treat any other status as a failed
        # connection.
        if message.type in LOCAL_MSGS:
            return HttpResponse(204)
        # Votes are posted when streams are stuck, so this member's streams to that peer may be
        # stuck, too.
        if message.type in VOTES and (peer := self._transport.peers.get(message.from_)):
            peer.renew()
        try:
            ctx.host.receive(message)
        except (RemovedMember, WrongMember) as error:
            self._lg.warn(
                "failed to process Raft message", error=str(error) or type(error).__name__
            )
            # Not 403, because an etcd member that receives 403 assumes that it was removed itself,
            # and stops. Like etcd, this member then closes the connection.
            response = text_response(500, "error processing raft message")
            response.headers.append(("connection", "close"))
            return response
        return HttpResponse(204)

    # --- snapshots ------------------------------------------------------------------------------

    def _snapshot(self, request: HttpRequest) -> HttpResult:
        if request.method != "POST":
            self._receiver.refused()
            return method_not_allowed("POST")
        headers = dict(request.headers)
        refusal = self._check(headers)
        if refusal is not None:
            self._receiver.refused()
            return self._with_cluster_id(refusal)
        image = request.path != _SNAPSHOT
        if image and headers.get(handshake.IMAGES.lower()) != FORMAT:
            self._receiver.refused()
            return self._with_cluster_id(text_response(400, "incompatible database file format"))
        self._meet(headers)
        return self._receive(request, image)

    async def _receive(self, request: HttpRequest, image: bool) -> HttpResponse:
        source = request.source
        pieces = _whole(request.body) if source is None else chunks(source)
        index = request.path == INDEX_PATH
        return self._with_cluster_id(
            await self._receiver.receive(pieces, request.peer, image=image, index=index)
        )

    # --- streams --------------------------------------------------------------------------------

    def _stream(self, request: HttpRequest) -> HttpResponse:
        if request.method != "GET":
            return method_not_allowed("GET")
        headers = dict(request.headers)
        response = self._check(headers) or self._open(request, headers)
        response.headers.append((SERVER_VERSION, self._ctx.us.version))
        return self._with_cluster_id(response)

    def _open(self, request: HttpRequest, headers: Mapping[str, str]) -> HttpResponse:
        """Open the stream that a peer requests, or reject the request."""
        # For example, ``/raft/stream/msgapp/1f``: member 1f requests the stream of appends.
        folder, _, last = request.path.rpartition("/")
        kind = _KINDS.get(folder)
        if kind is None:
            return text_response(404, "invalid path")
        peer = self._find_peer(last, headers)
        if isinstance(peer, HttpResponse):
            return peer
        member = peer.contact.member
        format = headers.get(handshake.IMAGES.lower(), "")

        def begin(answer: ResponseWriter) -> None:
            request.on_left = partial(_left, answer)
            self._attach(member, kind, format, answer)

        return HttpResponse(200, begin)

    def _find_peer(self, last: str, headers: Mapping[str, str]) -> Peer | HttpResponse:
        """Return the peer whose id is the last part of a path, or the error response. The checks
        are in etcd's order."""
        sender = handshake.parse_id(last)
        if sender is None:
            self._reject("failed to parse path into ID", path=last)
            return text_response(404, "invalid from")
        name = {"remote_peer_id_from": f"{sender:x}"}
        if self._ctx.host.is_removed(sender):
            self._reject("rejected stream from remote peer because it was removed", **name)
            return text_response(410, "removed member")
        peer = self._transport.peers.get(sender)
        cluster = {"cluster_id": self._ctx.us.cluster_text}
        if peer is None:
            # The peer may have joined recently: this member's log does not contain it yet, but raft
            # has to respond to it.
            self._meet({**headers, "x-server-from": last})
            self._reject("failed to find remote peer in cluster", **name, **cluster)
            return text_response(404, "error sender not found")
        receiver = headers.get("x-raft-to", "")
        if receiver != self._ctx.local_name:
            self._reject(
                "ignored streaming request; ID mismatch",
                remote_peer_id_header=receiver,
                **name,
                **cluster,
            )
            return text_response(412, "to field mismatch")
        self._meet({**headers, "x-server-from": last})  # its URLs may have changed
        return peer

    def _attach(
        self, sender: MemberID, kind: StreamKind, format: str, answer: ResponseWriter
    ) -> None:
        peer = self._transport.peers.get(sender)
        # The peer was removed after the checks.
        if peer is None:
            answer.end()
        else:
            peer.contact.is_kvorum = bool(format)
            peer.contact.takes_images = format == FORMAT
            peer.attach(kind, answer)

    def _reject(self, text: str, **fields: str) -> None:
        self._lg.warn(text, remote_peer_id_stream_handler=self._ctx.local_name, **fields)

    def _reverse(self, request: HttpRequest) -> HttpResponse:
        """Accept a connection that a peer has opened for this member's requests."""
        headers = dict(request.headers)
        refusal = self._check(headers)
        if refusal is not None:
            return self._with_cluster_id(refusal)
        peer = self._find_peer(request.path.removeprefix(reverse.PATH), headers)
        if isinstance(peer, HttpResponse):
            return peer
        source = request.source
        if source is None or not peer.reverse.wanted:
            return text_response(409, "this connection was not requested")
        return HttpResponse(
            101, partial(peer.reverse.offer, source), [("Upgrade", reverse.PROTOCOL)]
        )

    # --- probing --------------------------------------------------------------------------------

    def _probe(self, request: HttpRequest) -> HttpResponse:
        """Respond to a peer's `Prober` with this member's time."""
        del request
        # Go's timestamps have nanoseconds, which datetime does not support.
        seconds, nanos = divmod(self._ctx.wall(), 1_000_000_000)
        clock = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")
        body = json.dumps({"OK": True, "Now": f"{clock}.{nanos:09d}Z"}, separators=(",", ":"))
        return HttpResponse(200, body.encode() + b"\n", [("Content-Type", PLAIN_TEXT)])


_KINDS: Final = {f"{_STREAMS}{kind.value}": kind for kind in StreamKind}


def _left(answer: ResponseWriter) -> None:
    """End a stream whose reader has closed its sending side, which peers do only when they stop.
    Otherwise, this would be noticed only when the next heartbeat fails, and messages would be lost
    until then."""
    if answer.on_cancel is not None:
        answer.on_cancel()
    answer.abort()


async def _whole(body: bytes) -> AsyncIterator[bytes]:
    yield body
