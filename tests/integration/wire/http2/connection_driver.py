"""Drive a server connection with raw HTTP/2 frames, without a socket.

Response headers are decoded with the ``hpack`` library rather than with Kvorum's own decoder. Each
frame is formatted as one line of text, so tests can compare lists of lines.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

import hpack

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.call_deadlines import CallDeadlineQueue
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server.call import ServerCall
from kvorum._wire.http2.server.connection import ServerConnection
from kvorum._wire.http2.server.grpc_method import GrpcMethod
from kvorum._wire.http2.server.http_messages import HttpRequest, ResponseWriter
from kvorum._wire.http2.server.memory_budget import MemoryAccount, MemoryBudget
from kvorum._wire.http2.server.server_context import SharedServerContext

HANDSHAKE_FRAME_COUNT = 3  # the server starts with SETTINGS, WINDOW_UPDATE and a SETTINGS ACK

GRPC_REQUEST_HEADERS = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/t.S/Now"),
    (":authority", "here:1"),
    ("content-type", "application/grpc"),
    ("te", "trailers"),
]


def encode_grpc_message(message: bytes, flag: int = 0) -> bytes:
    return bytes((flag,)) + len(message).to_bytes(4, "big") + message


@dataclass
class ParsedFrame:
    kind: int
    flags: int
    sid: int
    payload: bytes
    fields: list[tuple[str, str]] = field(default_factory=list)

    def __str__(self) -> str:
        parts = [frames.FRAME_NAMES[self.kind], str(self.sid)]
        if self.kind in (frames.DATA, frames.HEADERS) and self.flags & frames.END_STREAM:
            parts.append("END")
        if self.kind in (frames.SETTINGS, frames.PING) and self.flags & frames.ACK:
            parts.append("ACK")
        parts += _PAYLOAD_FORMATTERS.get(self.kind, _format_hex_payload)(self)
        return " ".join(parts)


def _format_hex_payload(frame: ParsedFrame) -> list[str]:
    return [frame.payload.hex()] if frame.payload else []


def _format_data_frame(frame: ParsedFrame) -> list[str]:
    payload = frame.payload
    return [repr(payload)[1:] if len(payload) < 40 else f"{len(payload)} bytes"]


def _format_headers_frame(frame: ParsedFrame) -> list[str]:
    return [f"{name}={value}" for name, value in frame.fields]


def _format_settings_frame(frame: ParsedFrame) -> list[str]:
    pairs = frames.parse_settings(frame.payload)
    return [f"{frames.SettingsParameter(key).name}={value}" for key, value in pairs]


def _format_rst_stream_frame(frame: ParsedFrame) -> list[str]:
    return [frames.ErrorCode(int.from_bytes(frame.payload, "big")).name]


def _format_goaway_frame(frame: ParsedFrame) -> list[str]:
    last, code = frame.payload[:4], frame.payload[4:8]
    name = frames.ErrorCode(int.from_bytes(code, "big")).name
    return [f"last={int.from_bytes(last, 'big')}", name, *frame.payload[8:].decode().split()]


def _format_window_update_frame(frame: ParsedFrame) -> list[str]:
    return [f"+{int.from_bytes(frame.payload, 'big')}"]


_PAYLOAD_FORMATTERS: dict[int, Callable[[ParsedFrame], list[str]]] = {
    frames.DATA: _format_data_frame,
    frames.HEADERS: _format_headers_frame,
    frames.SETTINGS: _format_settings_frame,
    frames.RST_STREAM: _format_rst_stream_frame,
    frames.GOAWAY: _format_goaway_frame,
    frames.WINDOW_UPDATE: _format_window_update_frame,
}


class FrameParser:
    """Splits a byte stream into frames and decodes their headers."""

    def __init__(self) -> None:
        self._decoder = hpack.Decoder()
        self._buffer = b""

    def parse_frames(self, data: bytes) -> list[ParsedFrame]:
        data = self._buffer + data
        parsed = []
        while len(data) >= 9:
            length_and_type, flags, sid = frames.FRAME_HEADER.unpack_from(data)
            size = length_and_type >> 8
            if len(data) < 9 + size:
                break
            parsed.append(ParsedFrame(length_and_type & 0xFF, flags, sid, data[9 : 9 + size]))
            data = data[9 + size :]
        self._buffer = data
        return self._decode_header_blocks(parsed)

    def _decode_header_blocks(self, parsed: list[ParsedFrame]) -> list[ParsedFrame]:
        """Merge CONTINUATION frames into their HEADERS frames, and decode the header fields."""
        merged: list[ParsedFrame] = []
        for frame in parsed:
            if frame.kind == frames.CONTINUATION:
                merged[-1].payload += frame.payload
            else:
                merged.append(frame)
        for frame in merged:
            if frame.kind == frames.HEADERS:
                decoded = self._decoder.decode(frame.payload)
                frame.fields = [(str(name), str(value)) for name, value in decoded]
        return merged


class InMemoryHttp2Client:
    """Acts as the client of an in-memory HTTP/2 server connection. `now` is the simulated time."""

    def __init__(
        self,
        methods: dict[str, GrpcMethod] | None = None,
        limits: Limits | None = None,
        *,
        http: Callable[[ResponseWriter, HttpRequest], None] | None = None,
        handshake: bool = True,
        budget: MemoryBudget | None = None,
    ) -> None:
        self.now = 100.0
        self.calls: list[ServerCall] = []
        self.events: list[str] = []
        self.wake_count = 0
        self.reported_errors: list[BaseException] = []
        self.timer_deadlines: list[float] = []
        self.deadlines = CallDeadlineQueue(self.timer_deadlines.append)
        service = SharedServerContext(
            methods if methods is not None else self.create_default_methods(),
            self.deadlines,
            http=http,
            report=lambda _, error: self.reported_errors.append(error),
        )
        self.limits = limits or Limits()
        account = MemoryAccount(budget or MemoryBudget())
        self.conn = ServerConnection(service, self.limits, self._on_wake, self.now, account=account)
        self.encoder = hpack.Encoder()
        self.parser = FrameParser()
        if handshake:
            widened = self.conn.limits.connection_window > frames.DEFAULT_WINDOW
            assert len(
                self.send(frames.PREFACE + frames.encode_settings({}))
            ) == HANDSHAKE_FRAME_COUNT - (not widened)

    def _on_wake(self) -> None:
        self.wake_count += 1

    def create_default_methods(self) -> dict[str, GrpcMethod]:
        """Return the default gRPC methods.

        ``Now`` echoes the request. ``Hold`` adds each call to `calls` without responding.
        ``Stream`` records each callback invocation in `events`.
        """
        return {
            "/t.S/Now": GrpcMethod(lambda call, message: call.reply(message)),
            "/t.S/Hold": GrpcMethod(lambda call, message: self.calls.append(call)),
            "/t.S/Stream": GrpcMethod(self._record_stream_events, streaming=True),
        }

    def _record_stream_events(self, call: ServerCall) -> None:
        record = self.events.append
        self.calls.append(call)
        call.on_message = lambda message: record(
            f"message {message!r}" if len(message) < 40 else f"message of {len(message)}"
        )
        call.on_end = lambda: record("end")
        call.on_cancel = lambda: record("cancel")
        call.on_writable = lambda: record("writable")

    # Building request frames

    def encode_header_block(
        self,
        path: str = "/t.S/Now",
        *extra_headers: tuple[str, str],
        base_headers: Iterable[tuple[str, str]] = GRPC_REQUEST_HEADERS,
    ) -> bytes:
        fields = [(name, path if name == ":path" else value) for name, value in base_headers]
        return self.encoder.encode([*fields, *extra_headers])

    def build_headers(
        self, sid: int, path: str = "/t.S/Now", *extra_headers: tuple[str, str], end: bool = False
    ) -> bytes:
        flags = frames.END_HEADERS | (frames.END_STREAM if end else 0)
        return frames.encode_frame(
            frames.HEADERS, flags, sid, self.encode_header_block(path, *extra_headers)
        )

    def build_data(self, sid: int, data: bytes, *, end: bool = False) -> bytes:
        return frames.encode_frame(frames.DATA, frames.END_STREAM if end else 0, sid, data)

    def build_request(self, sid: int, message: bytes = b"hello", path: str = "/t.S/Now") -> bytes:
        return self.build_headers(sid, path) + self.build_data(
            sid, encode_grpc_message(message), end=True
        )

    # Exchanging frames with the server

    def send(self, data: bytes) -> list[str]:
        """Feed bytes to the server and return its output, one line per frame."""
        self.conn.receive(data, self.now)
        return self.flush()

    def flush(self) -> list[str]:
        return [str(frame) for frame in self.read_frames()]

    def read_frames(self) -> list[ParsedFrame]:
        output = self.conn.take_output()
        self.conn.account.budget.check_invariants()
        return self.parser.parse_frames(output)

    def send_frame(
        self, kind: int, flags: int = 0, sid: int = 0, payload: bytes = b""
    ) -> list[str]:
        return self.send(frames.encode_frame(kind, flags, sid, payload))

    def advance_clock(self, seconds: float) -> list[str]:
        """Advance the clock, run the timers that are due, and return the server's output."""
        self.now += seconds
        for call in self.deadlines.pop_expired(self.now):
            call.expire()
        if self.conn.next_check <= self.now:
            self.conn.check_timeouts(self.now)
        return self.flush()


OK_HEADERS = "HEADERS {} :status=200 content-type=application/grpc"
OK_TRAILERS = "HEADERS {} END grpc-status=0"


def expected_response(sid: int, message: bytes) -> list[str]:
    """Return the lines expected for a successful unary call."""
    body = encode_grpc_message(message)
    text = repr(body)[1:] if len(body) < 40 else f"{len(body)} bytes"
    return [OK_HEADERS.format(sid), f"DATA {sid} {text}", OK_TRAILERS.format(sid)]


def expected_error(sid: int, code: int, message: str, *extra: str, http_status: int = 200) -> str:
    """Return the line expected for a trailers-only error response."""
    parts = [f"HEADERS {sid} END :status={http_status} content-type=application/grpc"]
    parts += [f"grpc-status={code}", f"grpc-message={message}", *extra]
    return " ".join(parts)
