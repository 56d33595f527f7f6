"""Send a database to a peer: the MsgSnap and the whole file in one request.

etcd members receive a bbolt file. When a Kvorum member opens its streams, it reports that it can
use Kvorum's own LMDB files. It receives two of them unchanged, at paths that etcd does not serve:
first the key index, so that it does not have to build its own, and then the database. Each file is
followed by a CRC-32C (4 bytes, little endian), because LMDB has no checksums that would detect
corruption.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Final

from google_crc32c import extend as crc32c_extend

from kvorum._common.gocompat.text_format import format_byte_size
from kvorum._member.backend.raw_file_copy import RAW_COPY_FORMAT
from kvorum._member.peer import prober
from kvorum._member.peer.handshake import DB_FORMAT_HEADER
from kvorum._member.peer.http_client import HttpClient, HttpClientResponse
from kvorum._member.peer.message_codec import encode_framed_message
from kvorum._member.peer.post_response import check_post_response
from kvorum._member.peer.reverse_dial import DialDirectionSelector
from kvorum._member.peer.transport_context import RemotePeerState, TransportContext
from kvorum._member.peer.transport_interface import OutgoingSnapshot
from kvorum._member.raft.types import Message, MsgType

SNAPSHOT_PATH: Final = "/raft/snapshot"
RAW_DB_PATH: Final = "/raft/snapshot/image"
INDEX_PATH: Final = "/raft/snapshot/index"

_RESPONSE_TIMEOUT_SECONDS: Final = 30.0
"""Seconds that a peer has to respond once it has received the whole database. The time that a slow
disk needs for the sync is added."""
_SLOW_DISK_BYTES_PER_SECOND: Final = 10e6
"""The assumed write speed of a slow disk, in bytes per second."""

_THROTTLE_BELOW_BYTES: Final = 64 << 20
"""Databases below this size are throttled. They arrive soon anyway, and at full speed they took CPU
time and disk bandwidth from client requests: the p99 latency of puts rose from 7 to 35 ms, but only
to 15 ms with throttling."""
_DELAY_SECONDS_PER_BYTE: Final = 0.01 / (1 << 20)
"""The throttling delay: 10 ms per MiB."""


class _SnapshotUploadBody:
    """The body of the request that sends a database. It also adjusts the request's deadline: the
    peer must accept each chunk in time, but reading the database on this side may take as long as
    necessary."""

    def __init__(
        self,
        snapshot: OutgoingSnapshot,
        loop: asyncio.AbstractEventLoop,
        deadline: asyncio.Timeout,
        idle_timeout: float,
    ) -> None:
        self._snapshot = snapshot
        self._loop = loop
        self._deadline = deadline
        self._idle_timeout = idle_timeout
        self._delay_per_byte = (
            _DELAY_SECONDS_PER_BYTE if snapshot.size < _THROTTLE_BELOW_BYTES else 0.0
        )

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        self._reset_deadline(self._idle_timeout)
        yield encode_framed_message(self._snapshot.message)
        self._reset_deadline(None)
        checksum = size = 0
        async for chunk in self._snapshot.chunks:
            self._reset_deadline(self._idle_timeout)
            size += len(chunk)
            if self._snapshot.raw:
                checksum = crc32c_extend(checksum, chunk)
            yield chunk
            self._reset_deadline(None)
            if self._delay_per_byte:
                await asyncio.sleep(self._delay_per_byte * len(chunk))
        # To the receiver, the end of the request is the end of the database.
        assert size == self._snapshot.size, (size, self._snapshot.size)
        if self._snapshot.raw:
            yield checksum.to_bytes(4, "little")
        self._reset_deadline(
            _RESPONSE_TIMEOUT_SECONDS + self._snapshot.size / _SLOW_DISK_BYTES_PER_SECOND
        )

    def _reset_deadline(self, seconds: float | None) -> None:
        """Give the peer this many seconds for its next step. None means that this member is
        working, which has no time limit."""
        if not self._deadline.expired():
            self._deadline.reschedule(None if seconds is None else self._loop.time() + seconds)


class SnapshotSender:
    """Sends at most one snapshot at a time to its peer."""

    def __init__(
        self, ctx: TransportContext, peer_state: RemotePeerState, dialer: DialDirectionSelector
    ) -> None:
        self._ctx = ctx
        self._peer_state = peer_state
        self._dialer = dialer
        self._task: asyncio.Task[None] | None = None
        metrics = ctx.transfer_metrics
        self._sending = metrics.sending.with_labels(peer_state.id_hex)
        self._sent = metrics.sent.with_labels(peer_state.id_hex)
        self._failures = metrics.send_failures.with_labels(peer_state.id_hex)

    def send(self, message: Message) -> None:
        """Send a MsgSnap with the database from the host. The result is reported with
        `TransportMemberCallbacks.report_snapshot`."""
        assert message.type is MsgType.SNAP, message.type
        if self._task is not None and not self._task.done():
            self._report_failure("another snapshot is being sent")
            return
        self._task = self._ctx.spawn_task(self._send(message))

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _send(self, message: Message) -> None:
        ctx, peer_state = self._ctx, self._peer_state
        started_at = ctx.loop.time()
        url = peer_state.picker.pick()
        self._sending.value += 1
        http = ctx.http
        try:
            http = await self._choose_http_client(str(url))
            raw = peer_state.accepts_raw_db
            # The index comes first, because it may lag behind the database, but must not be ahead
            # of it.
            if raw:
                await self._send_key_index(http, str(url), message)
            async with ctx.host.open_snapshot(message, raw=raw) as snapshot:
                fields = self._build_log_fields(snapshot)
                ctx.lg.info("sending database snapshot", **fields)
                path = RAW_DB_PATH if snapshot.raw else SNAPSHOT_PATH
                response = await self._post_snapshot(http, str(url), path, snapshot)
            check_post_response(ctx, peer_state, response, f"{url}{path}")
        except asyncio.CancelledError:
            # The transport was closed, or the peer was removed.
            self._report_result(ok=False)
            raise
        # Reading the database can fail in many ways, and raft must be notified each time.
        except Exception as error:
            peer_state.picker.mark_unreachable(url)
            self._dialer.record_failure(http.dialer)
            peer_state.status.deactivate("post", "sendMsgSnap", str(error) or type(error).__name__)
            self._report_failure(str(error) or type(error).__name__)
            return
        finally:
            self._sending.value -= 1
            if http is not ctx.http:
                await http.close()
        peer_state.status.activate()
        self._report_result(ok=True)
        ctx.lg.info("sent database snapshot", **fields)
        peer_state.sent_bytes.value += snapshot.size
        self._sent.value += 1
        histogram = ctx.transfer_metrics.send_seconds.with_labels(peer_state.id_hex)
        histogram.observe(ctx.loop.time() - started_at)

    async def _choose_http_client(self, url: str) -> HttpClient:
        """Return the client for the peer: the usual one, or one with a connection that the peer
        opens.

        A proxy or firewall may accept a connection and never forward anything. This would be
        noticed only half a minute after starting to send a database. So a small request is sent
        first, and the database then uses the same connection.
        """
        ctx, dialer = self._ctx, self._dialer
        if dialer.choose_dialer() is ctx.http.dialer and dialer.reverse.can_request_dial():
            try:
                await ctx.http.request("GET", url, prober.PROBE_PATH, timeout=ctx.timing.dial)
            except OSError:
                dialer.record_failure(ctx.http.dialer)
        chosen = dialer.choose_dialer()
        return ctx.http if chosen is ctx.http.dialer else HttpClient(chosen)

    async def _send_key_index(self, http: HttpClient, url: str, message: Message) -> None:
        """Send the key index before the database."""
        async with self._ctx.host.open_key_index(message) as index:
            if index is not None:
                response = await self._post_snapshot(http, url, INDEX_PATH, index)
                if response.status != 204:  # not fatal, because the index is optional
                    self._ctx.lg.info(
                        "the peer builds its own key index",
                        remote_peer_id=self._peer_state.id_hex,
                        reason=response.body.decode(errors="replace"),
                    )

    async def _post_snapshot(
        self, http: HttpClient, url: str, path: str, snapshot: OutgoingSnapshot
    ) -> HttpClientResponse:
        """Post the snapshot, and return the peer's response. Raises OSError, or TimeoutError if the
        peer stops reading."""
        ctx = self._ctx
        headers = {
            "Content-Type": "application/octet-stream",
            **ctx.identity.build_request_headers(),
        }
        if snapshot.raw:
            headers[DB_FORMAT_HEADER] = RAW_COPY_FORMAT
        # This is the timeout for connecting. While the body is being sent, `_SnapshotUploadBody`
        # extends it, because a large database can take minutes.
        async with asyncio.timeout(ctx.timing.dial) as deadline:
            upload = _SnapshotUploadBody(snapshot, ctx.loop, deadline, ctx.timing.idle)
            return await http.request(
                "POST", url, path, headers=headers, body=upload.iter_chunks(), timeout=None
            )

    def _report_failure(self, error: object) -> None:
        ctx, peer_state = self._ctx, self._peer_state
        ctx.lg.warn(
            "failed to send database snapshot", remote_peer_id=peer_state.id_hex, error=error
        )
        peer_state.send_failures.value += 1
        self._failures.value += 1
        ctx.report_unreachable(peer_state.member)
        self._report_result(ok=False)

    def _report_result(self, *, ok: bool) -> None:
        """Notify the host in the next event loop iteration, because it may be inside
        `Transport.send` now."""
        self._ctx.loop.call_soon(self._ctx.host.report_snapshot, self._peer_state.member, ok)

    def _build_log_fields(self, snapshot: OutgoingSnapshot) -> dict[str, object]:
        metadata = snapshot.message.snapshot.metadata if snapshot.message.snapshot else None
        return {
            "snapshot_index": metadata.index if metadata else 0,
            "remote_peer_id": self._peer_state.id_hex,
            "bytes": snapshot.size,
            "size": format_byte_size(snapshot.size),
        }
