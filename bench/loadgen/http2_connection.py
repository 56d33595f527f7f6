"""The client side of an HTTP/2 connection. It does no I/O: the caller passes in the received bytes
and gets back the streams that have finished.

The code favors speed over generality: a response costs one struct read and one dictionary lookup
per frame. Every header block is still validated, but the result is cached with the block's bytes as
the key, so only new blocks go through the HPACK decoder. The cache is cleared whenever the
decoder's dynamic table changes, because the same bytes may then mean something else.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final, Protocol

import hpack

from bench.loadgen import http2_frames
from bench.loadgen.http2_frames import DATA, END_HEADERS, END_STREAM, HEADERS, MAX_WINDOW

RECEIVE_WINDOW_BYTES: Final = 16 * 2**20
"""The flow-control window for each stream. A unary response that is smaller than this needs no
window update."""

INITIAL_HEADERS: Final = -1
"""A sentinel code for the initial headers of a valid response, which have HTTP status 200 and a
gRPC content type, but no grpc-status."""

NO_STATUS: Final = -2

MAX_CACHED_BLOCKS: Final = 256
"""The size limit of the header cache. A server normally uses only a handful of blocks."""

CANCELLED: Final = 1
UNKNOWN: Final = 2
INTERNAL: Final = 13
UNAVAILABLE: Final = 14

_unpack_frame_header = http2_frames.FRAME_HEADER.unpack_from


class ProtocolError(Exception):
    """Raised when the peer violates HTTP/2 or gRPC. The connection is unusable afterward."""


@dataclass(frozen=True, slots=True)
class StreamFailure:
    """A stream that did not end with grpc-status 0."""

    stream: int
    code: int
    message: str


class DataSink(Protocol):
    """Receives the DATA payloads of one stream."""

    def on_data(self, payload: bytes) -> None: ...


class BufferingResponseSink:
    """A sink that buffers the messages of a response."""

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[bytes] = []

    def on_data(self, payload: bytes) -> None:
        self._chunks.append(payload)

    def parse_messages(self) -> list[bytes]:
        """Return the received messages. Raises ValueError if the last one is incomplete."""
        messages, rest = http2_frames.split_grpc_messages(b"".join(self._chunks))
        if rest:
            raise ValueError(f"{len(rest)} bytes after the last complete message")
        return messages

    def parse_complete_messages(self) -> list[bytes]:
        """Return the messages received so far, ignoring an incomplete one at the end."""
        return http2_frames.split_grpc_messages(b"".join(self._chunks))[0]


class _PendingRequestBody:
    """A request body that is waiting for flow-control credit."""

    __slots__ = ("credit", "end", "unsent")

    def __init__(self, credit: int) -> None:
        self.credit = credit
        self.unsent = b""
        self.end = False


class Http2Connection:
    """The state of one connection. The caller sends the result of `take_output` to the peer, and
    passes received bytes to `feed`.

    ``window`` is the connection's send window. Code that appends requests directly to ``out`` must
    check that their DATA payloads fit in the window, and then reduce the window by that amount.
    Failed streams accumulate in ``failures`` until the caller clears it. Payloads are discarded
    unless their stream has an entry in ``sinks``.
    """

    __slots__ = (
        "_decoder",
        "_header_cache",
        "_partial_headers",
        "_stream_credit",
        "_tail",
        "_unacknowledged",
        "_uploads",
        "failures",
        "goaway",
        "max_streams",
        "next_stream_id",
        "out",
        "peer_stream_window",
        "received_bytes",
        "sinks",
        "window",
    )

    def __init__(self) -> None:
        settings = {
            http2_frames.SETTINGS_ENABLE_PUSH: 0,
            http2_frames.SETTINGS_INITIAL_WINDOW_SIZE: RECEIVE_WINDOW_BYTES,
        }
        increment = MAX_WINDOW - http2_frames.DEFAULT_WINDOW
        self.out = [
            http2_frames.PREFACE,
            http2_frames.encode_settings(settings),
            http2_frames.encode_window_update(0, increment),
        ]
        self.next_stream_id = 1
        self.window = http2_frames.DEFAULT_WINDOW
        self.peer_stream_window = http2_frames.DEFAULT_WINDOW
        self.max_streams = MAX_WINDOW
        self.received_bytes = 0
        self.failures: list[StreamFailure] = []
        self.goaway: str | None = None
        self.sinks: dict[int, DataSink] = {}
        self._tail = b""
        self._unacknowledged = 0
        self._stream_credit: dict[int, int] = {}
        self._uploads: dict[int, _PendingRequestBody] = {}
        self._partial_headers: tuple[int, int, bytes] | None = None
        self._decoder = hpack.Decoder()
        self._header_cache: dict[bytes, int] = {}

    def take_output(self) -> bytes:
        """Return the pending output and clear the buffer."""
        data = b"".join(self.out)
        self.out.clear()
        return data

    # Sending

    def open_stream(self, block: bytes, sink: DataSink | None = None) -> int:
        """Open a stream and return its ID. Use `send_message` to write to it."""
        stream = self.next_stream_id
        self.next_stream_id += 2
        self.out.append(http2_frames.encode_frame(HEADERS, END_HEADERS, stream, block))
        self._uploads[stream] = _PendingRequestBody(self.peer_stream_window)
        if sink is not None:
            self.sinks[stream] = sink
        return stream

    def send_message(self, stream: int, message: bytes, *, end: bool = False) -> None:
        """Queue a message, to be sent as soon as flow control allows."""
        upload = self._uploads[stream]
        upload.unsent += http2_frames.add_grpc_prefix(message)
        upload.end = end
        self._flush_upload(stream, upload)

    def try_send_frame(self, stream: int, data: bytes) -> bool:
        """Send a pre-encoded DATA frame if flow control allows. Return whether it was queued."""
        upload = self._uploads[stream]
        size = len(data) - http2_frames.FRAME_HEADER.size
        if upload.unsent or size > upload.credit or size > self.window:
            return False
        upload.credit -= size
        self.window -= size
        self.out.append(data)
        return True

    def send_unary_request(self, block: bytes, message: bytes, sink: DataSink | None = None) -> int:
        """Send a complete unary request of any size, and return the stream ID."""
        stream = self.open_stream(block, sink)
        self.send_message(stream, message, end=True)
        return stream

    def reset_stream(self, stream: int) -> None:
        """Reset a stream and discard its state."""
        self.discard_stream(stream)
        code = struct.pack(">I", 8)
        self.out.append(http2_frames.encode_frame(http2_frames.RST_STREAM, 0, stream, code))

    def discard_stream(self, stream: int) -> None:
        """Discard the state of a stream."""
        self.sinks.pop(stream, None)
        self._uploads.pop(stream, None)
        self._stream_credit.pop(stream, None)

    def _flush_upload(self, stream: int, upload: _PendingRequestBody) -> None:
        size = max(0, min(len(upload.unsent), upload.credit, self.window))
        ended = upload.end and size == len(upload.unsent)
        if size or ended:
            payload = upload.unsent[:size]
            self.out.append(http2_frames.encode_data_frames(stream, payload, end=ended))
            upload.unsent = upload.unsent[size:]
            upload.credit -= size
            self.window -= size
        if ended:
            del self._uploads[stream]

    # Receiving

    def feed(self, data: bytes) -> list[int]:
        """Process bytes from the server, and return the streams that ended with grpc-status 0.

        Raises ProtocolError if the server violates HTTP/2.
        """
        if self._tail:
            data = self._tail + data
        end = len(data)
        position = data_bytes = 0
        done: list[int] = []
        blocks = self._header_cache
        sinks = self.sinks
        while end - position >= 9:
            length_type, flags, stream = _unpack_frame_header(data, position)
            frame_end = position + 9 + (length_type >> 8)
            if frame_end > end:
                break
            kind = length_type & 255
            if kind == HEADERS:
                # Use the cache only for complete blocks without padding or priority.
                block = data[position + 9 : frame_end]
                code = blocks.get(block, NO_STATUS) if flags & ~1 == END_HEADERS else NO_STATUS
                if code == 0 and flags & END_STREAM:
                    done.append(stream)
                elif code != INITIAL_HEADERS or flags & END_STREAM:
                    self._on_headers_frame(stream, flags, block, done)
            elif kind == DATA:
                data_bytes += length_type >> 8
                if flags or stream in sinks:
                    self._on_data_frame(stream, flags, data[position + 9 : frame_end])
            else:
                self._on_control_frame(kind, flags, stream, data[position + 9 : frame_end], done)
            position = frame_end
        self._tail = data[position:]
        if data_bytes:
            self._replenish_window(data_bytes)
        if done and (sinks or self._uploads):
            self._clean_up_streams(done)
        return done

    def _replenish_window(self, data_bytes: int) -> None:
        """Send a window update once half of the connection's receive window is used."""
        self.received_bytes += data_bytes
        self._unacknowledged += data_bytes
        if self._unacknowledged > MAX_WINDOW // 2:
            self.out.append(http2_frames.encode_window_update(0, self._unacknowledged))
            self._unacknowledged = 0

    def _clean_up_streams(self, done: list[int]) -> None:
        for stream in done:
            self._uploads.pop(stream, None)
            self._stream_credit.pop(stream, None)

    def _on_data_frame(self, stream: int, flags: int, payload: bytes) -> None:
        size = len(payload)
        if flags & http2_frames.PADDED:
            payload = payload[1 : size - payload[0]]
        sink = self.sinks.get(stream)
        if sink is not None:
            sink.on_data(payload)
            used = self._stream_credit.get(stream, 0) + size
            if used > RECEIVE_WINDOW_BYTES // 2:
                self.out.append(http2_frames.encode_window_update(stream, used))
                used = 0
            self._stream_credit[stream] = used
        if flags & END_STREAM:
            self._fail_stream(stream, INTERNAL, "the reply ended without trailers")

    def _fail_stream(self, stream: int, code: int, message: str) -> None:
        self.failures.append(StreamFailure(stream, code, message))
        self.discard_stream(stream)

    def _on_headers_frame(self, stream: int, flags: int, block: bytes, done: list[int]) -> None:
        if flags & http2_frames.PADDED:
            block = block[1 : len(block) - block[0]]
        if flags & http2_frames.PRIORITY_FLAG:
            block = block[5:]
        if not flags & END_HEADERS:
            self._partial_headers = (stream, flags, block)
            return
        status, message = self._decode_headers(block)
        if flags & END_STREAM:
            if status == 0:
                done.append(stream)
            else:
                code = INTERNAL if status in (INITIAL_HEADERS, NO_STATUS) else status
                self._fail_stream(stream, code, message or "trailers without grpc-status")
        elif status != INITIAL_HEADERS:
            self._fail_stream(stream, INTERNAL, message or "invalid initial headers for gRPC")

    def _decode_headers(self, block: bytes) -> tuple[int, str]:
        """Decode and classify a header block. Cache the result until the dynamic table changes."""
        table = self._decoder.header_table
        before = (list(table.dynamic_entries), table.maxsize)
        try:
            fields = {str(name): str(value) for name, value in self._decoder.decode(block)}
        except hpack.HPACKError as error:
            raise ProtocolError(f"cannot decode header block: {error}") from error
        changed = before != (list(table.dynamic_entries), table.maxsize)
        if changed or len(self._header_cache) >= MAX_CACHED_BLOCKS:
            self._header_cache.clear()
        status, message = classify_response_headers(fields)
        if status in (0, INITIAL_HEADERS) and not changed:
            self._header_cache[block] = status
        return status, message

    def _on_control_frame(
        self, kind: int, flags: int, stream: int, payload: bytes, done: list[int]
    ) -> None:
        if kind == http2_frames.WINDOW_UPDATE:
            self._on_window_update(stream, int.from_bytes(payload, "big") & MAX_WINDOW)
        elif kind == http2_frames.PING:
            if not flags & http2_frames.ACK:
                self.out.append(
                    http2_frames.encode_frame(http2_frames.PING, http2_frames.ACK, 0, payload)
                )
        elif kind == http2_frames.SETTINGS:
            if not flags & http2_frames.ACK:
                self._on_settings_frame(payload)
        elif kind == http2_frames.RST_STREAM:
            # NO_ERROR means the response finished before the request did (RFC 9113, 8.1).
            if reason := int.from_bytes(payload, "big"):
                self._fail_stream(
                    stream, UNKNOWN, f"stream reset by the server, HTTP/2 error {reason}"
                )
        elif kind == http2_frames.GOAWAY:
            code = int.from_bytes(payload[4:8], "big")
            self.goaway = f"GOAWAY, HTTP/2 error {code} {payload[8:]!r}"
        elif kind == http2_frames.CONTINUATION:
            self._on_continuation_frame(stream, flags, payload, done)
        elif kind == http2_frames.PUSH_PROMISE:
            raise ProtocolError("received PUSH_PROMISE although push is disabled")

    def _on_continuation_frame(
        self, stream: int, flags: int, payload: bytes, done: list[int]
    ) -> None:
        if self._partial_headers is None or self._partial_headers[0] != stream:
            raise ProtocolError(f"CONTINUATION on stream {stream} without HEADERS")
        _, first_flags, block = self._partial_headers
        self._partial_headers = (stream, first_flags, block + payload)
        if flags & END_HEADERS:
            self._partial_headers = None
            merged_flags = first_flags & END_STREAM | END_HEADERS
            self._on_headers_frame(stream, merged_flags, block + payload, done)

    def _on_settings_frame(self, payload: bytes) -> None:
        for name, value in struct.iter_unpack(">HI", payload):
            if name == http2_frames.SETTINGS_INITIAL_WINDOW_SIZE:
                change = value - self.peer_stream_window
                self.peer_stream_window = value
                for upload in self._uploads.values():
                    upload.credit += change
            elif name == http2_frames.SETTINGS_MAX_CONCURRENT_STREAMS:
                self.max_streams = value
        self.out.append(http2_frames.encode_frame(http2_frames.SETTINGS, http2_frames.ACK, 0))
        self._flush_uploads()

    def _on_window_update(self, stream: int, credit: int) -> None:
        if stream == 0:
            self.window += credit
            self._flush_uploads()
        elif (upload := self._uploads.get(stream)) is not None:
            upload.credit += credit
            self._flush_upload(stream, upload)

    def _flush_uploads(self) -> None:
        for stream, upload in list(self._uploads.items()):
            if upload.unsent:
                self._flush_upload(stream, upload)


def classify_response_headers(fields: dict[str, str]) -> tuple[int, str]:
    """Return (code, error message). The code is either a gRPC status code or one of the sentinels
    `INITIAL_HEADERS` and `NO_STATUS`."""
    status = fields.get(":status")
    if status not in (None, "200"):
        return NO_STATUS, f"HTTP status {status}"
    code = fields.get("grpc-status")
    if code is not None:
        if not code.isdigit():
            return NO_STATUS, f"grpc-status {code!r}"
        if status is not None and code == "0":
            return NO_STATUS, "grpc-status 0 without a reply"
        return int(code), fields.get("grpc-message", "")
    if status is None:
        return NO_STATUS, "trailers without grpc-status"
    content_type = fields.get("content-type", "")
    if not content_type.startswith("application/grpc"):
        return NO_STATUS, f"content-type {content_type!r}"
    return INITIAL_HEADERS, ""
