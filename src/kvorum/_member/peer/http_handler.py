"""Handle the requests of other members on the peer port."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Mapping
from datetime import UTC, datetime
from functools import partial
from typing import Final

from kvorum._common.types import MemberID
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT
from kvorum._member.peer import handshake, reverse_dial
from kvorum._member.peer.handshake import CLUSTER_ID_HEADER, SERVER_VERSION_HEADER, StreamKind
from kvorum._member.peer.peers import Peer
from kvorum._member.peer.rafthttp import RaftHttpTransport
from kvorum._member.peer.snapshot_receiver import SnapshotReceiver
from kvorum._member.peer.snapshot_sender import INDEX_PATH, RAW_DB_PATH
from kvorum._member.peer.transport_context import VOTE_MSGS
from kvorum._member.peer.transport_interface import SenderRemovedError, WrongRecipientError
from kvorum._member.raft.codec import decode_message
from kvorum._member.raft.errors import DecodeError
from kvorum._member.raft.types import LOCAL_MSGS, MsgType
from kvorum._wire.http2.core import Limits
from kvorum._wire.http2.server import GrpcServer
from kvorum._wire.http2.server.body_iterator import iter_body_chunks
from kvorum._wire.http2.server.http_messages import (
    PLAIN_TEXT,
    HttpHandler,
    HttpRequest,
    HttpResponse,
    HttpResult,
    ResponseWriter,
    method_not_allowed_response,
    not_found_response,
    text_response,
    too_large_response,
)
from kvorum._wire.pb import raftpb
from kvorum._wire.pb.field_count import count_fields, get_message_layout

PEER_LIMITS: Final = Limits(
    # For a single posted message. Snapshots arrive as streams, and do not have this limit.
    max_http_body=32 * 1024 * 1024,
    header_timeout=5.0,
    http_idle_timeout=5.0,
    write_stall_timeout=5.0,
    handshake_timeout=10.0,
    # Fewer than for client listeners, so that clients cannot block other members.
    reserved_fds=50,
)
"""For the peer listener. Like etcd, it closes connections that are idle for 5 s."""

MAX_FIELDS: Final = 200_000
"""Maximum number of fields in a posted message. A megabyte of small entries has half as many."""
MAX_NON_RAFT_BODY_BYTES: Final = 128 << 10
"""Maximum bytes in the body of a request that is neither a Raft message nor a snapshot. Such
bodies are JSON or protobuf, which grow many times larger when they are parsed. That blocks the
event loop, and the memory budget does not count the sidecar's copies."""

_PIPELINE_PATH: Final = "/raft"
_STREAM_PREFIX: Final = "/raft/stream/"
_SNAPSHOT_PATH: Final = "/raft/snapshot"
_UPLOAD_PATHS: Final = (_SNAPSHOT_PATH, RAW_DB_PATH, INDEX_PATH)
_PROBE_PATH: Final = "/raft/probing"
_REJECTION_LOG_MESSAGES: Final = {
    handshake.INCOMPATIBLE_VERSION: "failed version compatibility check",
    handshake.CLUSTER_ID_MISMATCH: "request cluster ID mismatch",
    handshake.HISTORY_MISMATCH: "rejected a member with another history",
}
_BROWSER_HEADERS: Final = frozenset(("origin", "referer", "accept-language", "sec-fetch-mode"))
"""Browsers send at least one of these, whatever a page does, and members send none. Otherwise, a
page could use DNS rebinding to propose entries, or to read those that a leader sends."""


def _has_too_many_fields(message: bytes) -> bool:
    return (
        count_fields(get_message_layout(raftpb.Message.DESCRIPTOR), message, MAX_FIELDS)
        > MAX_FIELDS
    )


def should_stream_body(request: HttpRequest) -> bool:
    """Whether the listener should provide a request's body in chunks, as ``request.source``. This
    is the case for databases, which are too large for memory."""
    return request.path in _UPLOAD_PATHS and request.method == "POST"


def is_reverse_dial_upgrade(request: HttpRequest) -> bool:
    """Whether the listener should hand over a connection, because a peer that this member cannot
    connect to has opened it for this member's requests."""
    return (
        request.path.startswith(reverse_dial.REVERSE_PATH)
        and request.header("upgrade") == reverse_dial.UPGRADE_PROTOCOL
    )


class PeerHttpHandler:
    """The HTTP handler of the peer port. `handle` serves the transport's own paths, and those added
    with `mount`. The listener should use `PEER_LIMITS`, `should_stream_body` and
    `is_reverse_dial_upgrade`."""

    def __init__(self, transport: RaftHttpTransport) -> None:
        self._transport = transport
        self._ctx = transport.ctx
        self._lg = self._ctx.lg.bind(local_member_id=self._ctx.local_id_hex)
        self._receiver = SnapshotReceiver(self._ctx)
        self._routes: dict[str, HttpHandler] = {
            _PIPELINE_PATH: self._handle_pipeline_post,
            **dict.fromkeys(_UPLOAD_PATHS, self._handle_snapshot),
            _PROBE_PATH: self._handle_probe,
            _STREAM_PREFIX: self._handle_stream,
            reverse_dial.REVERSE_PATH: self._handle_reverse_dial,
        }
        """The handlers by path. A path that ends with a slash also matches all paths below it."""

    def mount(self, path: str, handler: HttpHandler) -> None:
        """Use ``handler`` for a path, and for all paths below it if it ends with a slash."""
        assert path not in self._routes, f"{path} already has a handler"
        self._routes[path] = handler

    def set_reverse_dial_listener(self, listener: GrpcServer) -> None:
        """Use ``listener`` to serve the connections that this member opens for a peer's
        requests."""
        self._ctx.serve_connection = listener.adopt_connection

    def handle(self, request: HttpRequest) -> HttpResult:
        """Handle any request on the peer port."""
        if any(name in _BROWSER_HEADERS for name, _ in request.headers):
            return text_response(403, "the peer port is for other members, not for browsers")
        if len(request.body) > MAX_NON_RAFT_BODY_BYTES and request.path not in (
            _PIPELINE_PATH,
            *_UPLOAD_PATHS,
        ):
            return too_large_response(request)
        handler = self._routes.get(request.path) or self._find_prefix_handler(request.path)
        return not_found_response() if handler is None else handler(request)

    def _find_prefix_handler(self, path: str) -> HttpHandler | None:
        """Return the handler of a route that ends with a slash and is a prefix of the path."""
        prefixes = (route for route in self._routes if route.endswith("/"))
        return next((self._routes[prefix] for prefix in prefixes if path.startswith(prefix)), None)

    # --- for all requests -----------------------------------------------------------------------

    def _add_cluster_id_header(self, response: HttpResponse) -> HttpResponse:
        response.headers.append((CLUSTER_ID_HEADER, self._ctx.identity.cluster_id_hex))
        return response

    def _check_compatibility(self, headers: Mapping[str, str]) -> HttpResponse | None:
        """Return the 412 response for an incompatible sender, or None if it is compatible."""
        identity = self._ctx.identity
        rejection = handshake.check_compatibility(identity, headers)
        if rejection is None:
            return None
        if rejection.text == handshake.HISTORY_MISMATCH:
            self._register_sender(headers)  # this member may be the one that has to stop
        self._lg.warn(
            _REJECTION_LOG_MESSAGES[rejection.text],
            local_member_cluster_id=identity.cluster_id_hex,
            local_member_server_version=identity.version,
            local_member_server_minimum_cluster_version=identity.min_cluster_version,
            remote_peer_server_name=headers.get("x-server-from", ""),
            remote_peer_server_version=headers.get("x-server-version", ""),
            remote_peer_server_minimum_cluster_version=headers.get("x-min-cluster-version", ""),
            remote_peer_cluster_id=headers.get("x-etcd-cluster-id", ""),
            error=rejection.reason,
        )
        return text_response(412, rejection.text)

    def _register_sender(self, headers: Mapping[str, str]) -> None:
        """Report the sender, and remember it if it is not a peer, so that raft can respond."""
        sender = handshake.parse_sender(headers)
        if sender is None or self._ctx.host.is_removed(sender[0]):
            return
        try:
            self._transport.add_remote(*sender)
        except ValueError as error:
            self._ctx.lg.warn(
                "ignored malformed peer URLs", remote_peer_id=f"{sender[0]:x}", error=error
            )
            return
        self._ctx.host.report_sender(*sender)

    # --- one message ----------------------------------------------------------------------------

    def _handle_pipeline_post(self, request: HttpRequest) -> HttpResponse:
        if request.method != "POST":
            return method_not_allowed_response("POST")
        headers = dict(request.headers)
        rejection = self._check_compatibility(headers)
        if rejection is not None:
            return self._add_cluster_id_header(rejection)
        self._register_sender(headers)
        return self._add_cluster_id_header(self._deliver_posted_message(request))

    def _deliver_posted_message(self, request: HttpRequest) -> HttpResponse:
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
        if message.type in VOTE_MSGS and (peer := self._transport.peers.get(message.from_)):
            peer.reopen_stalled_streams()
        try:
            ctx.host.receive(message)
        except (SenderRemovedError, WrongRecipientError) as error:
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

    def _handle_snapshot(self, request: HttpRequest) -> HttpResult:
        if request.method != "POST":
            self._receiver.count_failure()
            return method_not_allowed_response("POST")
        headers = dict(request.headers)
        rejection = self._check_compatibility(headers)
        if rejection is not None:
            self._receiver.count_failure()
            return self._add_cluster_id_header(rejection)
        raw = request.path != _SNAPSHOT_PATH
        if raw and headers.get(handshake.DB_FORMAT_HEADER.lower()) != RAW_COPY_FORMAT:
            self._receiver.count_failure()
            return self._add_cluster_id_header(
                text_response(400, "incompatible database file format")
            )
        self._register_sender(headers)
        return self._receive_snapshot(request, raw)

    async def _receive_snapshot(self, request: HttpRequest, raw: bool) -> HttpResponse:
        source = request.body_stream
        body = _iter_single_chunk(request.body) if source is None else iter_body_chunks(source)
        is_index = request.path == INDEX_PATH
        return self._add_cluster_id_header(
            await self._receiver.receive(body, request.peer, raw=raw, is_index=is_index)
        )

    # --- streams --------------------------------------------------------------------------------

    def _handle_stream(self, request: HttpRequest) -> HttpResponse:
        if request.method != "GET":
            return method_not_allowed_response("GET")
        headers = dict(request.headers)
        response = (
            self._reject_former_cluster(headers)
            or self._check_compatibility(headers)
            or self._open_stream(request, headers)
        )
        response.headers.append((SERVER_VERSION_HEADER, self._ctx.identity.version))
        return self._add_cluster_id_header(response)

    def _reject_former_cluster(self, headers: Mapping[str, str]) -> HttpResponse | None:
        """Tell a member of the cluster from which this one was recovered that it was removed, so
        that it stops. A recovery stores that cluster's ID among those of the removed members."""
        cluster_id = handshake.parse_member_id(headers.get(CLUSTER_ID_HEADER.lower(), ""))
        if cluster_id is None or not self._ctx.host.is_removed(cluster_id):
            return None
        self._log_stream_rejection(
            "rejected stream from a member of the former cluster",
            remote_peer_server_name=headers.get("x-server-from", ""),
        )
        return text_response(410, "removed member")

    def _open_stream(self, request: HttpRequest, headers: Mapping[str, str]) -> HttpResponse:
        """Open the stream that a peer requests, or reject the request."""
        # For example, ``/raft/stream/msgapp/1f``: member 1f requests the stream of appends.
        prefix, _, id_hex = request.path.rpartition("/")
        kind = _STREAM_KINDS_BY_PATH.get(prefix)
        if kind is None:
            return text_response(404, "invalid path")
        peer = self._find_peer(id_hex, headers)
        if isinstance(peer, HttpResponse):
            return peer
        member = peer.state.member
        db_format = headers.get(handshake.DB_FORMAT_HEADER.lower(), "")

        def on_stream_start(writer: ResponseWriter) -> None:
            request.on_half_close = partial(_on_peer_disconnect, writer)
            self._attach_stream(member, kind, db_format, writer)

        return HttpResponse(200, on_stream_start)

    def _find_peer(self, id_hex: str, headers: Mapping[str, str]) -> Peer | HttpResponse:
        """Return the peer whose id is the last part of a path, or the error response. The checks
        are in etcd's order."""
        sender = handshake.parse_member_id(id_hex)
        if sender is None:
            self._log_stream_rejection("failed to parse path into ID", path=id_hex)
            return text_response(404, "invalid from")
        sender_fields = {"remote_peer_id_from": f"{sender:x}"}
        if self._ctx.host.is_removed(sender):
            self._log_stream_rejection(
                "rejected stream from remote peer because it was removed", **sender_fields
            )
            return text_response(410, "removed member")
        peer = self._transport.peers.get(sender)
        cluster_fields = {"cluster_id": self._ctx.identity.cluster_id_hex}
        if peer is None:
            # The peer may have joined recently: this member's log does not contain it yet, but raft
            # has to respond to it.
            self._register_sender({**headers, "x-server-from": id_hex})
            self._log_stream_rejection(
                "failed to find remote peer in cluster", **sender_fields, **cluster_fields
            )
            return text_response(404, "error sender not found")
        receiver = headers.get("x-raft-to", "")
        if receiver != self._ctx.local_id_hex:
            self._log_stream_rejection(
                "ignored streaming request; ID mismatch",
                remote_peer_id_header=receiver,
                **sender_fields,
                **cluster_fields,
            )
            return text_response(412, "to field mismatch")
        self._register_sender({**headers, "x-server-from": id_hex})  # its URLs may have changed
        return peer

    def _attach_stream(
        self, sender: MemberID, kind: StreamKind, db_format: str, writer: ResponseWriter
    ) -> None:
        peer = self._transport.peers.get(sender)
        # The peer was removed after the checks.
        if peer is None:
            writer.end()
        else:
            peer.state.is_kvorum = bool(db_format)
            peer.state.accepts_raw_db = db_format == RAW_COPY_FORMAT
            peer.attach_stream(kind, writer)

    def _log_stream_rejection(self, text: str, **fields: str) -> None:
        self._lg.warn(text, remote_peer_id_stream_handler=self._ctx.local_id_hex, **fields)

    def _handle_reverse_dial(self, request: HttpRequest) -> HttpResponse:
        """Accept a connection that a peer has opened for this member's requests."""
        headers = dict(request.headers)
        rejection = self._check_compatibility(headers)
        if rejection is not None:
            return self._add_cluster_id_header(rejection)
        peer = self._find_peer(request.path.removeprefix(reverse_dial.REVERSE_PATH), headers)
        if isinstance(peer, HttpResponse):
            return peer
        source = request.body_stream
        if source is None or not peer.reverse_dialer.has_waiters:
            return text_response(409, "this connection was not requested")
        return HttpResponse(
            101,
            partial(peer.reverse_dialer.accept_connection, source),
            [("Upgrade", reverse_dial.UPGRADE_PROTOCOL)],
        )

    # --- probing --------------------------------------------------------------------------------

    def _handle_probe(self, request: HttpRequest) -> HttpResponse:
        """Respond to a peer's `Prober` with this member's time."""
        del request
        # Go's timestamps have nanoseconds, which datetime does not support.
        seconds, nanos = divmod(self._ctx.time_ns(), 1_000_000_000)
        timestamp = datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%dT%H:%M:%S")
        body = json.dumps({"OK": True, "Now": f"{timestamp}.{nanos:09d}Z"}, separators=(",", ":"))
        return HttpResponse(200, body.encode() + b"\n", [("Content-Type", PLAIN_TEXT)])


_STREAM_KINDS_BY_PATH: Final = {f"{_STREAM_PREFIX}{kind.value}": kind for kind in StreamKind}


def _on_peer_disconnect(writer: ResponseWriter) -> None:
    """End a stream whose reader has closed its sending side, which peers do only when they stop.
    Otherwise, this would be noticed only when the next heartbeat fails, and messages would be lost
    until then."""
    if writer.on_cancel is not None:
        writer.on_cancel()
    writer.abort()


async def _iter_single_chunk(body: bytes) -> AsyncIterator[bytes]:
    yield body
