"""The receiving end of a stream: this member sends a request to the peer, which writes its messages
to the endless response."""

from __future__ import annotations

import asyncio
from typing import Final

from kvorum.member.peer.context import Contact, Context
from kvorum.member.peer.framing import FrameDecoder
from kvorum.member.peer.handshake import (
    CLUSTER_ID,
    CLUSTER_ID_MISMATCH,
    HISTORY_MISMATCH,
    INCOMPATIBLE_VERSION,
    SERVER_VERSION,
    StreamKind,
)
from kvorum.member.peer.http_connection import HttpConnection, request_head
from kvorum.member.peer.message_codec import MessageDecoder
from kvorum.member.peer.msgapp_codec import MsgAppDecoder
from kvorum.member.peer.reverse import PeerDialer
from kvorum.member.raft.errors import DecodeError

_MAX_REFUSAL: Final = 4096
"""Maximum bytes to keep of an error response, which is enough for its message."""
_GRACE: Final = 0.05
"""Seconds between the idle timeout of a stream and its end. If this process itself was suspended,
it uses this time to read the data that has arrived since, which keeps the stream open."""


class _Refused(Exception):
    """Raised when the peer has refused to open this stream."""


class _Ended(Exception):
    """The stream has ended regularly, because one side has closed it."""


class StreamReader:
    """Opens a stream, reads it until it ends, and opens it again, until `stop`."""

    def __init__(
        self, ctx: Context, contact: Contact, kind: StreamKind, dialer: PeerDialer
    ) -> None:
        self._ctx = ctx
        self._dialer = dialer
        self._contact = contact
        self._kind = kind
        self._fields = {
            "stream_reader_type": kind.label,
            "local_member_id": ctx.local_name,
            "remote_peer_id": contact.name,
        }
        self._stream: _Incoming | None = None
        self._task = ctx.spawn(self._run())

    def heard_since(self, moment: float) -> bool:
        """Whether the stream has received anything after a loop time."""
        return self._stream is not None and self._stream.last > moment

    def stop(self) -> None:
        self._task.cancel()

    def renew(self) -> None:
        """Reopen the stream, unless it has received data recently (`Timing.silence`)."""
        if self._stream is not None and self._stream.silence >= self._ctx.timing.silence:
            self._stream.close()

    async def _run(self) -> None:
        lg, loop, redial = self._ctx.lg, self._ctx.loop, self._ctx.timing.redial
        lg.info("started stream reader with remote peer", **self._fields)
        try:
            while True:
                await self._contact.attempts.turn()
                begin = loop.time()
                if await self._once():
                    # Do not retry immediately, because a peer that closes every stream would keep
                    # this member busy.
                    await asyncio.sleep(max(0.0, begin + redial - loop.time()))
        finally:
            lg.info("stopped stream reader with remote peer", **self._fields)

    async def _once(self) -> bool:
        """Open the stream once, and read it to its end. Return whether it could be opened."""
        status, lg = self._contact.status, self._ctx.lg
        try:
            stream = await self._dial()
        except (OSError, _Refused) as error:
            self._contact.attempts.failed(is_listening=isinstance(error, _Refused))
            status.deactivate("dial", self._kind.label, str(error) or type(error).__name__)
            return False
        self._contact.attempts.worked()
        status.activate()
        lg.info("established TCP streaming connection with remote peer", **self._fields)
        self._stream = stream
        try:
            # Without the shield, cancelling this task would cancel ``over``. The stream would then
            # count as ended, and its connection would never be closed.
            why = await asyncio.shield(stream.over)
        finally:
            self._stream = None
            stream.close()
        lg.warn("lost TCP streaming connection with remote peer", **self._fields, error=why)
        # A regular end does not mean that the connection is bad: the peer was stopped, or has a new
        # stream.
        if not isinstance(why, _Ended):
            status.deactivate("read", self._kind.label, why)
        return True

    async def _dial(self) -> _Incoming:
        """Open a stream. Raises OSError or _Refused."""
        ctx, contact = self._ctx, self._contact
        dialer = self._dialer.choose()
        url = contact.picker.pick()
        path = f"/raft/stream/{self._kind.value}/{ctx.local_name}"
        ctx.lg.debug(
            "dial stream reader",
            **{"from": ctx.local_name, "to": contact.name, "address": f"{url}{path}"},
        )
        stream: _Incoming | None = None
        try:
            async with asyncio.timeout(ctx.timing.dial):
                conn = await dialer.connect(url, lambda: HttpConnection(ctx.loop))
            stream = _Incoming(ctx, contact, conn, self._decoder())
            headers = ctx.us.stream_headers(contact.member).items()
            conn.begin(stream, request_head("GET", url, path, headers, 0))
            # `_Incoming` closes a stream that receives no data, even before its headers. If the
            # peer can connect instead, use a shorter timeout.
            limit = ctx.timing.dial if self._dialer.reverse.can_ask() else None
            async with asyncio.timeout(limit):
                await asyncio.shield(stream.begun)
            self._check(stream)
        except BaseException as error:
            if isinstance(error, OSError):
                self._dialer.failed(dialer)
            contact.picker.unreachable(url)
            if stream is not None:
                stream.close()
            raise
        return stream

    def _decoder(self) -> FrameDecoder:
        if self._kind is StreamKind.MESSAGE:
            return MessageDecoder()
        return MsgAppDecoder(self._ctx.us.local, self._contact.member)

    def _check(self, stream: _Incoming) -> None:
        """Raise _Refused unless the response is a stream."""
        name = self._contact.name
        # A server that is not a member may return 200 for any request.
        if stream.status == 200 and SERVER_VERSION.lower() in stream.headers:
            return
        if stream.status == 410:
            self._ctx.tell_removed()
            raise _Refused("the member has been permanently removed from the cluster")
        if stream.status == 404:
            raise _Refused(f"peer {name} failed to find local node {self._ctx.local_name}")
        if stream.status == 412:
            text = stream.text
            self._log_incompatible(text, stream.headers)
            known = text in (INCOMPATIBLE_VERSION, CLUSTER_ID_MISMATCH, HISTORY_MISMATCH)
            raise _Refused(text if known else f'unhandled error "{text}" when precondition failed')
        raise _Refused(f"unhandled http status {stream.status}")

    def _log_incompatible(self, text: str, headers: dict[str, str]) -> None:
        us, lg = self._ctx.us, self._ctx.lg
        names = {"local_member_id": self._ctx.local_name, "remote_peer_id": self._contact.name}
        if text == INCOMPATIBLE_VERSION:
            lg.warn(
                "request sent was ignored by remote peer due to server version incompatibility",
                **names,
                error=text,
            )
        elif text == CLUSTER_ID_MISMATCH:
            lg.warn(
                "request sent was ignored by remote peer due to cluster ID mismatch",
                **names,
                remote_peer_cluster_id=headers.get(CLUSTER_ID.lower(), ""),
                local_member_cluster_id=us.cluster_text,
                error=text,
            )


class _Incoming:
    """One stream, as the exchange of an HTTP request whose response does not end.

    ``begun`` is done when the headers of a stream have arrived, or the complete response if it is
    an error. ``over`` receives the reason when the stream has ended, and so does ``begun`` if it is
    not done by then.
    """

    def __init__(
        self, ctx: Context, contact: Contact, conn: HttpConnection, decoder: FrameDecoder
    ) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self.begun: asyncio.Future[None] = ctx.loop.create_future()
        self.over: asyncio.Future[Exception] = ctx.loop.create_future()
        self._ctx = ctx
        self._contact = contact
        self._conn = conn
        self._decoder = decoder
        self._refusal = b""
        self.last = ctx.loop.time()
        """The loop time at which data last arrived."""
        self._timer = ctx.loop.call_later(ctx.timing.idle, self._check_idle, False)

    @property
    def text(self) -> str:
        """The message of an error response."""
        return self._refusal.decode("utf-8", "replace").rstrip("\n")

    @property
    def silence(self) -> float:
        """Seconds since data last arrived."""
        return self._ctx.loop.time() - self.last

    def close(self) -> None:
        self._end(_Ended("closed by this member"))

    # --- the connection's calls -----------------------------------------------------------------

    def head(self, status: int, headers: dict[str, str]) -> None:
        self.status = status
        self.headers = headers
        if status == 200 and not self.begun.done():
            self.begun.set_result(None)

    def data(self, piece: bytes) -> None:
        if self.over.done():
            return
        self.last = self._ctx.loop.time()
        if self.status != 200:
            self._refusal = (self._refusal + piece)[:_MAX_REFUSAL]
            return
        self._contact.received.value += len(piece)
        try:
            messages = self._decoder.feed(piece)
        except DecodeError as error:
            self._end(error)
            return
        if messages:
            self._ctx.deliver(self._contact, messages)

    def done(self) -> None:
        if not self.begun.done():
            self.begun.set_result(None)
        self._end(_Ended("EOF"))

    def lost(self, error: OSError) -> None:
        self._end(error)

    # --- ends -----------------------------------------------------------------------------------

    def _check_idle(self, graced: bool) -> None:
        """End a stream that has received no data for `Timing.idle`. ``graced`` is set once `_GRACE`
        has passed since then."""
        loop = self._ctx.loop
        due = self.last + self._ctx.timing.idle
        if due > loop.time():
            self._timer = loop.call_at(due, self._check_idle, False)
        elif not graced:
            self._timer = loop.call_later(_GRACE, self._check_idle, True)
        else:
            self._end(TimeoutError(f"no data received for {self._ctx.timing.idle:g}s"))

    def _end(self, error: Exception) -> None:
        if self.over.done():
            return
        self._timer.cancel()
        self.over.set_result(error)
        if not self.begun.done():
            self.begun.set_exception(error)
            # Otherwise, the event loop would report an exception that was never retrieved.
            self.begun.exception()
        self._conn.abort()
