"""The receiving end of a stream: this member sends a request to the peer, which writes its messages
to the endless response."""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum._common.futures import shield
from kvorum._common.supervision import run_with_restarts
from kvorum._member.peer.frame_decoder import FrameDecoder
from kvorum._member.peer.handshake import (
    CLUSTER_ID_HEADER,
    CLUSTER_ID_MISMATCH,
    HISTORY_MISMATCH,
    INCOMPATIBLE_VERSION,
    SERVER_VERSION_HEADER,
    StreamKind,
)
from kvorum._member.peer.hedged_dial import HedgedDial
from kvorum._member.peer.http_connection import HttpConnection, encode_request_headers
from kvorum._member.peer.message_codec import MessageDecoder
from kvorum._member.peer.msgapp_codec import MsgAppDecoder
from kvorum._member.peer.reverse_dial import DialDirectionSelector
from kvorum._member.peer.transport_context import RemotePeerState, TransportContext
from kvorum._member.raft.errors import DecodeError

_MAX_ERROR_BODY_BYTES: Final = 4096
"""Maximum bytes to keep of an error response, which is enough for its message."""
_IDLE_GRACE_SECONDS: Final = 0.05
"""Seconds between the idle timeout of a stream and its end. If this process itself was suspended,
it uses this time to read the data that has arrived since, which keeps the stream open."""


class _StreamRejectedError(Exception):
    """Raised when the peer has refused to open this stream."""


class _StreamClosedError(Exception):
    """The stream has ended cleanly, because one side has closed it."""


class StreamReader:
    """Opens a stream, reads it until it ends, and opens it again, until `stop`."""

    def __init__(
        self,
        ctx: TransportContext,
        peer_state: RemotePeerState,
        kind: StreamKind,
        dialer: DialDirectionSelector,
    ) -> None:
        self._ctx = ctx
        self._dialer = dialer
        self._peer_state = peer_state
        self._kind = kind
        self._log_fields = {
            "stream_reader_type": kind.label,
            "local_member_id": ctx.local_id_hex,
            "remote_peer_id": peer_state.id_hex,
        }
        self._stream: _IncomingStream | None = None
        self._latest_dial: HedgedDial | None = None
        self._task = ctx.spawn_task(run_with_restarts(self._run))

    @property
    def is_open(self) -> bool:
        return self._stream is not None

    def has_received_since(self, timestamp: float) -> bool:
        """Whether the stream has received anything after the given loop time."""
        return self._stream is not None and self._stream.last_received_at > timestamp

    def stop(self) -> None:
        self._task.cancel()

    def hedge_pending_dial(self) -> None:
        """Call this when the peer has shown that it is running."""
        if self._latest_dial is not None:
            self._latest_dial.hedge()

    def reopen_if_idle(self) -> None:
        """Reopen the stream, unless it has received data recently (`TransportTiming.silence`)."""
        if self._stream is not None and self._stream.idle_seconds >= self._ctx.timing.silence:
            self._stream.close()

    async def _run(self) -> None:
        lg, loop, redial = self._ctx.lg, self._ctx.loop, self._ctx.timing.redial
        lg.info("started stream reader with remote peer", **self._log_fields)
        try:
            while True:
                await self._peer_state.backoff.wait_for_attempt()
                started_at = loop.time()
                was_opened = await self._open_and_read_stream()
                self._peer_state.on_stream_failure()
                if was_opened:
                    # Do not retry immediately, because a peer that closes every stream would keep
                    # this member busy.
                    await asyncio.sleep(max(0.0, started_at + redial - loop.time()))
        finally:
            lg.info("stopped stream reader with remote peer", **self._log_fields)

    async def _open_and_read_stream(self) -> bool:
        """Open the stream once, and read it to its end. Return whether it could be opened."""
        status, lg = self._peer_state.status, self._ctx.lg
        try:
            stream = await self._dial()
        except (OSError, _StreamRejectedError) as error:
            self._peer_state.backoff.record_failure(
                is_listening=isinstance(error, _StreamRejectedError)
            )
            status.deactivate("dial", self._kind.label, str(error) or type(error).__name__)
            return False
        self._peer_state.backoff.reset()
        status.activate()
        lg.info("established TCP streaming connection with remote peer", **self._log_fields)
        self._stream = stream
        try:
            # Without the shield, cancelling this task would cancel ``ended``. The stream would then
            # count as ended, and its connection would never be closed.
            reason = await shield(stream.ended)
        finally:
            self._stream = None
            stream.close()
        lg.warn("lost TCP streaming connection with remote peer", **self._log_fields, error=reason)
        # A clean close does not mean that the connection is bad: the peer was stopped, or has a new
        # stream.
        if not isinstance(reason, _StreamClosedError):
            status.deactivate("read", self._kind.label, reason)
        return True

    async def _dial(self) -> _IncomingStream:
        """Open a stream. Raises OSError or `_StreamRejectedError`."""
        ctx, peer_state = self._ctx, self._peer_state
        dialer = self._dialer.choose_dialer()
        url = peer_state.picker.pick()
        path = f"/raft/stream/{self._kind.value}/{ctx.local_id_hex}"
        ctx.lg.debug(
            "dial stream reader",
            **{"from": ctx.local_id_hex, "to": peer_state.id_hex, "address": f"{url}{path}"},
        )
        stream: _IncomingStream | None = None
        try:
            self._latest_dial = HedgedDial(ctx, dialer, url)
            conn = await self._latest_dial.connect()
            stream = _IncomingStream(ctx, peer_state, conn, self._create_decoder())
            headers = ctx.identity.build_stream_headers(peer_state.member).items()
            conn.start_request(stream, encode_request_headers("GET", url, path, headers, 0))
            # `_IncomingStream` closes a stream that receives no data, even before its headers. If
            # the peer can connect instead, use a shorter timeout.
            timeout = ctx.timing.dial if self._dialer.reverse.can_request_dial() else None
            async with asyncio.timeout(timeout):
                await shield(stream.started)
            self._check_response(stream)
        except BaseException as error:
            if isinstance(error, OSError):
                self._dialer.record_failure(dialer)
            if isinstance(error, ConnectionRefusedError):
                peer_state.refuses_connections = True
            peer_state.picker.mark_unreachable(url)
            if stream is not None:
                stream.close()
            raise
        peer_state.refuses_connections = False
        peer_state.was_dialed_directly = dialer is not self._dialer.reverse
        return stream

    def _create_decoder(self) -> FrameDecoder:
        if self._kind is StreamKind.MESSAGE:
            return MessageDecoder()
        return MsgAppDecoder(self._ctx.identity.member_id, self._peer_state.member)

    def _check_response(self, stream: _IncomingStream) -> None:
        """Raise `_StreamRejectedError` unless the response is a stream."""
        peer_id = self._peer_state.id_hex
        # A server that is not a member may return 200 for any request.
        if stream.status == 200 and SERVER_VERSION_HEADER.lower() in stream.headers:
            return
        if stream.status == 410:
            self._ctx.notify_removed()
            raise _StreamRejectedError("the member has been permanently removed from the cluster")
        if stream.status == 404:
            raise _StreamRejectedError(
                f"peer {peer_id} failed to find local node {self._ctx.local_id_hex}"
            )
        if stream.status == 412:
            text = stream.error_message
            self._log_incompatible_peer(text, stream.headers)
            recognized = text in (INCOMPATIBLE_VERSION, CLUSTER_ID_MISMATCH, HISTORY_MISMATCH)
            raise _StreamRejectedError(
                text if recognized else f'unhandled error "{text}" when precondition failed'
            )
        raise _StreamRejectedError(f"unhandled http status {stream.status}")

    def _log_incompatible_peer(self, text: str, headers: dict[str, str]) -> None:
        identity, lg = self._ctx.identity, self._ctx.lg
        fields = {
            "local_member_id": self._ctx.local_id_hex,
            "remote_peer_id": self._peer_state.id_hex,
        }
        if text == INCOMPATIBLE_VERSION:
            lg.warn(
                "request sent was ignored by remote peer due to server version incompatibility",
                **fields,
                error=text,
            )
        elif text == CLUSTER_ID_MISMATCH:
            lg.warn(
                "request sent was ignored by remote peer due to cluster ID mismatch",
                **fields,
                remote_peer_cluster_id=headers.get(CLUSTER_ID_HEADER.lower(), ""),
                local_member_cluster_id=identity.cluster_id_hex,
                error=text,
            )


class _IncomingStream:
    """The `HttpResponseCallbacks` of one stream, an HTTP response that does not end.

    ``started`` is done when the headers of a stream have arrived, or the complete response if it is
    an error. ``ended`` receives the reason when the stream has ended, and so does ``started`` if it
    is not done by then.
    """

    def __init__(
        self,
        ctx: TransportContext,
        peer_state: RemotePeerState,
        conn: HttpConnection,
        decoder: FrameDecoder,
    ) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self.started: asyncio.Future[None] = ctx.loop.create_future()
        self.ended: asyncio.Future[Exception] = ctx.loop.create_future()
        self._ctx = ctx
        self._peer_state = peer_state
        self._conn = conn
        self._decoder = decoder
        self._error_body = b""
        self.last_received_at = ctx.loop.time()
        """The loop time at which data last arrived."""
        self._timer = ctx.loop.call_later(ctx.timing.idle, self._check_idle, False)

    @property
    def error_message(self) -> str:
        """The message of an error response."""
        return self._error_body.decode("utf-8", "replace").rstrip("\n")

    @property
    def idle_seconds(self) -> float:
        """Seconds since data last arrived."""
        return self._ctx.loop.time() - self.last_received_at

    def close(self) -> None:
        self._end_stream(_StreamClosedError("closed by this member"))

    # --- connection callbacks -----------------------------------------------------------------

    def on_headers(self, status: int, headers: dict[str, str]) -> None:
        self.status = status
        self.headers = headers
        if status == 200 and not self.started.done():
            self.started.set_result(None)

    def on_data(self, chunk: bytes) -> None:
        if self.ended.done():
            return
        self.last_received_at = self._ctx.loop.time()
        if self.status != 200:
            self._error_body = (self._error_body + chunk)[:_MAX_ERROR_BODY_BYTES]
            return
        self._peer_state.received_bytes.value += len(chunk)
        try:
            messages = self._decoder.feed(chunk)
        except DecodeError as error:
            self._end_stream(error)
            return
        if messages:
            self._ctx.deliver_messages(self._peer_state, messages)

    def on_complete(self) -> None:
        if not self.started.done():
            self.started.set_result(None)
        self._end_stream(_StreamClosedError("EOF"))

    def on_error(self, error: OSError) -> None:
        self._end_stream(error)

    # --- closing --------------------------------------------------------------------------------

    def _check_idle(self, grace_expired: bool) -> None:
        """End a stream that has received no data for `TransportTiming.idle`. ``grace_expired`` is
        set once `_IDLE_GRACE_SECONDS` has passed since then."""
        loop = self._ctx.loop
        deadline = self.last_received_at + self._ctx.timing.idle
        if deadline > loop.time():
            self._timer = loop.call_at(deadline, self._check_idle, False)
        elif not grace_expired:
            self._timer = loop.call_later(_IDLE_GRACE_SECONDS, self._check_idle, True)
        else:
            self._end_stream(TimeoutError(f"no data received for {self._ctx.timing.idle:g}s"))

    def _end_stream(self, error: Exception) -> None:
        if self.ended.done():
            return
        self._timer.cancel()
        self.ended.set_result(error)
        if not self.started.done():
            self.started.set_exception(error)
            # Otherwise, the event loop would report an exception that was never retrieved.
            self.started.exception()
        self._conn.abort()
