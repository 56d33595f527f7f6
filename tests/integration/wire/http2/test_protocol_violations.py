"""Tests for how the server handles protocol violations and floods (RFC 9113, RFC 7541).

On a stream error, the server resets only that stream, and still serves the next request on the
connection. On a connection error, it sends a GOAWAY with the error code and closes the connection.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import pytest

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.endpoint import WINDOW_CHANGES_PER_TOKEN
from kvorum._wire.http2.core.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HEADERS,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PRIORITY_FLAG,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    SettingsParameter,
    encode_frame,
)
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.core.stream_states import (
    FIXED_PAYLOAD_SIZES,
    FRAME_RULES,
    FrameAction,
    StreamState,
)
from tests.integration.wire.http2.connection_driver import (
    InMemoryHttp2Client,
    encode_grpc_message,
    expected_response,
)

LIMITS = Limits()
PROBE_STREAM_ID = 99  # a later stream, used to check whether the connection still works


@dataclass
class ProtocolViolationCase:
    name: str
    build_input: Callable[[InMemoryHttp2Client], bytes]
    code: str
    sid: int | None = None
    """ID of the stream that must be reset, or None if the connection must be closed."""
    limits: Limits = LIMITS
    single_read: bool = False
    """Whether the input is a violation only if it arrives in a single read. This can happen because
    the server replenishes the connection window after each read."""


def build_incomplete_request(driver: InMemoryHttp2Client, sid: int = 1) -> bytes:
    """Return a HEADERS frame that opens a stream without completing the request."""
    return driver.build_headers(sid, "/t.S/Hold")


def encode_uint32(value: int) -> bytes:
    return value.to_bytes(4, "big")


def make_headers_builder(
    *fields: tuple[str, str], end: bool = True
) -> Callable[[InMemoryHttp2Client], bytes]:
    def build_headers_frame(driver: InMemoryHttp2Client) -> bytes:
        flags = END_HEADERS | (END_STREAM if end else 0)
        return encode_frame(HEADERS, flags, 1, driver.encoder.encode(list(fields)))

    return build_headers_frame


VALID_HEADERS = (
    (":method", "POST"),
    (":scheme", "http"),
    (":path", "/t.S/Now"),
    ("content-type", "application/grpc"),
)

FRAME_CASES = [
    ProtocolViolationCase(
        "a frame larger than announced, before its payload",
        lambda d: encode_frame(DATA, 0, 1, b"x" * 16385)[:9],
        "FRAME_SIZE_ERROR",
    ),
    ProtocolViolationCase(
        "SETTINGS of 5 bytes", lambda d: encode_frame(SETTINGS, 0, 0, b"x" * 5), "FRAME_SIZE_ERROR"
    ),
    ProtocolViolationCase(
        "SETTINGS ACK with payload",
        lambda d: encode_frame(SETTINGS, ACK, 0, b"x" * 6),
        "FRAME_SIZE_ERROR",
    ),
    ProtocolViolationCase(
        "PING of 7 bytes", lambda d: encode_frame(PING, 0, 0, b"x" * 7), "FRAME_SIZE_ERROR"
    ),
    ProtocolViolationCase(
        "RST_STREAM of 3 bytes",
        lambda d: build_incomplete_request(d) + encode_frame(RST_STREAM, 0, 1, b"xxx"),
        "FRAME_SIZE_ERROR",
    ),
    ProtocolViolationCase(
        "WINDOW_UPDATE of 3 bytes",
        lambda d: encode_frame(WINDOW_UPDATE, 0, 0, b"xxx"),
        "FRAME_SIZE_ERROR",
    ),
    ProtocolViolationCase(
        "GOAWAY of 7 bytes", lambda d: encode_frame(GOAWAY, 0, 0, b"x" * 7), "FRAME_SIZE_ERROR"
    ),
    ProtocolViolationCase(
        "PRIORITY of 4 bytes",
        lambda d: build_incomplete_request(d) + encode_frame(PRIORITY, 0, 1, b"xxxx"),
        "FRAME_SIZE_ERROR",
        1,
    ),
    ProtocolViolationCase(
        "ENABLE_PUSH 2",
        lambda d: frames.encode_settings({SettingsParameter.ENABLE_PUSH: 2}),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "MAX_FRAME_SIZE 16383",
        lambda d: frames.encode_settings({SettingsParameter.MAX_FRAME_SIZE: 16383}),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "MAX_FRAME_SIZE 2^24",
        lambda d: frames.encode_settings({SettingsParameter.MAX_FRAME_SIZE: 2**24}),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "INITIAL_WINDOW_SIZE 2^31",
        lambda d: frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 2**31}),
        "FLOW_CONTROL_ERROR",
    ),
    ProtocolViolationCase(
        "PUSH_PROMISE",
        lambda d: build_incomplete_request(d) + encode_frame(PUSH_PROMISE, 4, 1, encode_uint32(2)),
        "PROTOCOL_ERROR",
    ),
]

PADDING_CASES = [
    ProtocolViolationCase(
        "DATA, pad length as large as the frame",
        lambda d: build_incomplete_request(d) + encode_frame(DATA, PADDED, 1, b"\5xxxx"),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "DATA padded, but empty",
        lambda d: build_incomplete_request(d) + encode_frame(DATA, PADDED, 1, b""),
        "FRAME_SIZE_ERROR",
    ),
    ProtocolViolationCase(
        "HEADERS, pad length too large",
        lambda d: encode_frame(HEADERS, PADDED | END_HEADERS, 1, b"\3x"),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "HEADERS without space for priority",
        lambda d: encode_frame(HEADERS, PRIORITY_FLAG | END_HEADERS, 1, b"xxx"),
        "FRAME_SIZE_ERROR",
    ),
]

PRIORITY_CASES = [
    ProtocolViolationCase(
        "a stream that depends on itself",
        lambda d: (
            build_incomplete_request(d) + encode_frame(PRIORITY, 0, 1, encode_uint32(1) + b"x")
        ),
        "PROTOCOL_ERROR",
        1,
    ),
    ProtocolViolationCase(
        "HEADERS that depend on their own stream",
        lambda d: encode_frame(
            HEADERS,
            PRIORITY_FLAG | END_HEADERS,
            1,
            encode_uint32(1) + b"x" + d.encode_header_block(),
        ),
        "PROTOCOL_ERROR",
    ),
]

STREAM_ID_CASES = [
    ProtocolViolationCase("an even stream id", lambda d: d.build_headers(2), "PROTOCOL_ERROR"),
    ProtocolViolationCase(
        "a lower stream id", lambda d: d.build_headers(5) + d.build_headers(3), "PROTOCOL_ERROR"
    ),
    ProtocolViolationCase(
        "a stream id used before",
        lambda d: d.build_request(1) + d.build_headers(1),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "DATA on an idle stream", lambda d: encode_frame(DATA, 0, 1, b"x"), "PROTOCOL_ERROR"
    ),
    ProtocolViolationCase(
        "RST_STREAM on an idle stream",
        lambda d: encode_frame(RST_STREAM, 0, 1, encode_uint32(8)),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "WINDOW_UPDATE on an idle stream",
        lambda d: encode_frame(WINDOW_UPDATE, 0, 1, encode_uint32(8)),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "DATA on the server's stream", lambda d: encode_frame(DATA, 0, 2, b"x"), "PROTOCOL_ERROR"
    ),
    ProtocolViolationCase(
        "DATA after END_STREAM",
        lambda d: d.build_request(1, path="/t.S/Hold") + d.build_data(1, b"x"),
        "STREAM_CLOSED",
        1,
    ),
    ProtocolViolationCase(
        "HEADERS after END_STREAM",
        lambda d: d.build_request(1, path="/t.S/Hold") + d.build_headers(1),
        "STREAM_CLOSED",
        1,
    ),
    ProtocolViolationCase(
        "DATA on a closed stream",
        lambda d: d.build_request(1) + d.build_data(1, b"x"),
        "STREAM_CLOSED",
        1,
    ),
    ProtocolViolationCase(
        "DATA on stream 0", lambda d: encode_frame(DATA, 0, 0, b"x"), "PROTOCOL_ERROR"
    ),
    ProtocolViolationCase(
        "HEADERS on stream 0",
        lambda d: encode_frame(HEADERS, 4, 0, d.encode_header_block()),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "PRIORITY on stream 0", lambda d: encode_frame(PRIORITY, 0, 0, b"xxxxx"), "PROTOCOL_ERROR"
    ),
    ProtocolViolationCase(
        "RST_STREAM on stream 0",
        lambda d: encode_frame(RST_STREAM, 0, 0, encode_uint32(8)),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "SETTINGS on a stream",
        lambda d: build_incomplete_request(d) + encode_frame(SETTINGS, 0, 1, b""),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "PING on a stream",
        lambda d: build_incomplete_request(d) + encode_frame(PING, 0, 1, b"x" * 8),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "GOAWAY on a stream",
        lambda d: build_incomplete_request(d) + encode_frame(GOAWAY, 0, 1, b"x" * 8),
        "PROTOCOL_ERROR",
    ),
]

FLOW_CONTROL_CASES = [
    ProtocolViolationCase(
        "a window increment of 0",
        lambda d: encode_frame(WINDOW_UPDATE, 0, 0, encode_uint32(0)),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "a window increment of 0 on a stream",
        lambda d: build_incomplete_request(d) + encode_frame(WINDOW_UPDATE, 0, 1, encode_uint32(0)),
        "PROTOCOL_ERROR",
        1,
    ),
    ProtocolViolationCase(
        "connection window above 2^31-1",
        lambda d: encode_frame(WINDOW_UPDATE, 0, 0, encode_uint32(2**31 - 1)),
        "FLOW_CONTROL_ERROR",
    ),
    ProtocolViolationCase(
        "stream window above 2^31-1",
        lambda d: (
            build_incomplete_request(d)
            + encode_frame(WINDOW_UPDATE, 0, 1, encode_uint32(2**31 - 1))
        ),
        "FLOW_CONTROL_ERROR",
        1,
    ),
    ProtocolViolationCase(
        "stream window above 2^31-1 via SETTINGS",
        lambda d: (
            build_incomplete_request(d)
            + encode_frame(WINDOW_UPDATE, 0, 1, encode_uint32(2**31 - 1 - 65535))
            + frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 65536})
        ),
        "FLOW_CONTROL_ERROR",
    ),
    ProtocolViolationCase(
        "more than the connection's window",
        lambda d: b"".join(
            build_incomplete_request(d, sid) + d.build_data(sid, b"x" * 16384)
            for sid in (1, 3, 5, 7, 9)
        ),
        "FLOW_CONTROL_ERROR",
        limits=Limits(connection_window=65535),
        single_read=True,
    ),
    ProtocolViolationCase(
        "more than the stream's window",
        lambda d: (
            d.build_headers(1, "/t.S/Stream")
            + d.build_data(1, encode_grpc_message(b"x" * 60000)[:4000])
            + d.build_data(1, b"x" * 16384)
        ),
        "FLOW_CONTROL_ERROR",
        1,
        limits=Limits(request_window=20000),
    ),
]

HEADER_BLOCK_CASES = [
    ProtocolViolationCase(
        "CONTINUATION without HEADERS",
        lambda d: encode_frame(CONTINUATION, 4, 1, b""),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "another frame within a header block",
        lambda d: (
            encode_frame(HEADERS, 0, 1, d.encode_header_block()) + frames.encode_ping(b"x" * 8)
        ),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "a CONTINUATION of another stream",
        lambda d: (
            encode_frame(HEADERS, 0, 1, d.encode_header_block())
            + encode_frame(CONTINUATION, 4, 3, b"")
        ),
        "PROTOCOL_ERROR",
    ),
    ProtocolViolationCase(
        "a flood of empty CONTINUATION frames",
        lambda d: (
            encode_frame(HEADERS, 0, 1, d.encode_header_block())
            + encode_frame(CONTINUATION, 0, 1, b"") * 9
        ),
        "ENHANCE_YOUR_CALM",
    ),
    ProtocolViolationCase(
        "an endless header block",
        lambda d: (
            encode_frame(HEADERS, 0, 1, d.encode_header_block())
            + encode_frame(CONTINUATION, 0, 1, b"\0" * 16384) * 4
        ),
        "ENHANCE_YOUR_CALM",
    ),
    ProtocolViolationCase(
        "an index beyond the tables",
        lambda d: encode_frame(HEADERS, 4, 1, b"\xfe"),
        "COMPRESSION_ERROR",
    ),
    ProtocolViolationCase(
        "a block cut short",
        lambda d: encode_frame(HEADERS, 4, 1, d.encode_header_block()[:-1]),
        "COMPRESSION_ERROR",
    ),
    ProtocolViolationCase(
        "an HPACK bomb: one byte for each field of 4 kB",
        lambda d: encode_frame(
            HEADERS, 4, 1, d.encoder.encode([("x-big", "v" * 4000)]) + b"\xbe" * 9000
        ),
        "FRAME_SIZE_ERROR",
        1,
    ),
]

CONTENT_LENGTH = ("content-length", "7")
MALFORMED_REQUEST_CASES = [
    ProtocolViolationCase(f"malformed headers: {name}", build, "PROTOCOL_ERROR", 1)
    for name, build in {
        "uppercase name": make_headers_builder(*VALID_HEADERS, ("X-A", "1")),
        "space in a name": make_headers_builder(*VALID_HEADERS, ("x a", "1")),
        "empty name": make_headers_builder(*VALID_HEADERS, ("", "1")),
        "line break in a value": make_headers_builder(*VALID_HEADERS, ("x-a", "1\r\nx: 2")),
        "zero byte in a value": make_headers_builder(*VALID_HEADERS, ("x-a", "1\0")),
        "space around a value": make_headers_builder(*VALID_HEADERS, ("x-a", " 1")),
        "connection": make_headers_builder(*VALID_HEADERS, ("connection", "close")),
        "transfer-encoding": make_headers_builder(*VALID_HEADERS, ("transfer-encoding", "chunked")),
        "te other than trailers": make_headers_builder(*VALID_HEADERS, ("te", "gzip")),
        "no :method": make_headers_builder(*VALID_HEADERS[1:]),
        "no :scheme": make_headers_builder(VALID_HEADERS[0], *VALID_HEADERS[2:]),
        "no :path": make_headers_builder(*VALID_HEADERS[:2], VALID_HEADERS[3]),
        "empty :path": make_headers_builder(*VALID_HEADERS[:2], (":path", ""), VALID_HEADERS[3]),
        ":path twice": make_headers_builder(*VALID_HEADERS[:3], (":path", "/"), VALID_HEADERS[3]),
        "unknown pseudo field": make_headers_builder((":x", "1"), *VALID_HEADERS),
        "response's pseudo field": make_headers_builder((":status", "200"), *VALID_HEADERS),
        "pseudo field after others": make_headers_builder(*VALID_HEADERS, (":authority", "x")),
        "pseudo field after the timeout": make_headers_builder(
            *VALID_HEADERS, ("grpc-timeout", "5S"), (":authority", "x")
        ),
        "content-length not a number": make_headers_builder(
            *VALID_HEADERS, ("content-length", "-1")
        ),
        "content-length twice": make_headers_builder(
            *VALID_HEADERS, CONTENT_LENGTH, ("content-length", "8")
        ),
        "body shorter than content-length": make_headers_builder(*VALID_HEADERS, CONTENT_LENGTH),
    }.items()
] + [
    ProtocolViolationCase(
        "body longer than content-length",
        lambda d: (
            d.build_headers(1, "/t.S/Now", CONTENT_LENGTH)
            + d.build_data(1, encode_grpc_message(b"abc"))
        ),
        "PROTOCOL_ERROR",
        1,
    ),
    ProtocolViolationCase(
        "body shorter than content-length, ended by DATA",
        lambda d: (
            d.build_headers(1, "/t.S/Now", CONTENT_LENGTH)
            + d.build_data(1, encode_grpc_message(b"a"), end=True)
        ),
        "PROTOCOL_ERROR",
        1,
    ),
    ProtocolViolationCase(
        "a second HEADERS frame that does not end the stream",
        lambda d: build_incomplete_request(d) + d.build_headers(1),
        "PROTOCOL_ERROR",
        1,
    ),
    ProtocolViolationCase(
        "trailers with a pseudo field",
        lambda d: (
            build_incomplete_request(d)
            + encode_frame(HEADERS, 5, 1, d.encoder.encode([(":path", "/")]))
        ),
        "PROTOCOL_ERROR",
        1,
    ),
]

LOW_RATE_LIMITS = Limits(overhead_frame_burst=10, overhead_frame_rate=1.0)


def build_window_change_flood(driver: InMemoryHttp2Client) -> bytes:
    """Return frames that open many streams and then repeatedly set their window size. The SETTINGS
    frames alone are too few to exceed the rate limit."""
    streams = b"".join(
        build_incomplete_request(driver, sid) for sid in range(1, 2 * WINDOW_CHANGES_PER_TOKEN, 2)
    )
    return streams + frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 70_000}) * 8


FLOOD_CASES = [
    ProtocolViolationCase(
        "SETTINGS",
        lambda d: frames.encode_settings({}) * 12,
        "ENHANCE_YOUR_CALM",
        limits=LOW_RATE_LIMITS,
    ),
    ProtocolViolationCase(
        "PRIORITY",
        lambda d: build_incomplete_request(d) + encode_frame(PRIORITY, 0, 1, b"\0\0\0\0x") * 12,
        "ENHANCE_YOUR_CALM",
        limits=LOW_RATE_LIMITS,
    ),
    ProtocolViolationCase(
        "unknown frames",
        lambda d: encode_frame(0x77, 0, 0, b"") * 12,
        "ENHANCE_YOUR_CALM",
        limits=LOW_RATE_LIMITS,
    ),
    ProtocolViolationCase(
        "empty DATA",
        lambda d: build_incomplete_request(d) + encode_frame(DATA, 0, 1, b"") * 12,
        "ENHANCE_YOUR_CALM",
        limits=LOW_RATE_LIMITS,
    ),
    ProtocolViolationCase(
        "padding only",
        lambda d: build_incomplete_request(d) + encode_frame(DATA, PADDED, 1, b"\2xx") * 12,
        "ENHANCE_YOUR_CALM",
        limits=LOW_RATE_LIMITS,
    ),
    ProtocolViolationCase(
        "HEADERS frames on closed streams",
        lambda d: d.build_headers(1, "/t.S/Nope") + d.build_headers(1, "/t.S/Nope") * 12,
        "ENHANCE_YOUR_CALM",
        limits=LOW_RATE_LIMITS,
    ),
    ProtocolViolationCase("PING", lambda d: frames.encode_ping(b"x" * 8) * 4, "ENHANCE_YOUR_CALM"),
    ProtocolViolationCase(
        "SETTINGS that change the windows of many streams",
        build_window_change_flood,
        "ENHANCE_YOUR_CALM",
        limits=LOW_RATE_LIMITS,
    ),
]

CASES = [
    *FRAME_CASES,
    *PADDING_CASES,
    *PRIORITY_CASES,
    *STREAM_ID_CASES,
    *FLOW_CONTROL_CASES,
    *HEADER_BLOCK_CASES,
    *MALFORMED_REQUEST_CASES,
    *FLOOD_CASES,
]


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
@pytest.mark.parametrize("bytewise", [False, True], ids=["at once", "byte by byte"])
def test_violation_resets_stream_or_closes_connection(
    case: ProtocolViolationCase, bytewise: bool
) -> None:
    driver = InMemoryHttp2Client(limits=case.limits)
    raw = case.build_input(driver)
    step = len(raw)
    if bytewise and not case.single_read:
        step = 1 if len(raw) < 3000 else 500
    lines: list[str] = []
    for offset in range(0, len(raw), step):
        lines += driver.send(raw[offset : offset + step])
    if case.sid is not None:
        assert f"RST_STREAM {case.sid} {case.code}" in lines
        assert not driver.conn.closed
        # The HPACK dynamic table may be out of sync, so switch to a new encoder, which sends the
        # headers as literals.
        driver.encoder = type(driver.encoder)()
        driver.encoder.header_table_size = 0
        assert driver.send(driver.build_request(PROBE_STREAM_ID)) == expected_response(
            PROBE_STREAM_ID, b"hello"
        )
    else:
        assert driver.conn.closed
        assert lines[-1].split()[0] == "GOAWAY"
        assert lines[-1].split()[3] == case.code
        assert driver.send(driver.build_request(PROBE_STREAM_ID)) == []
        assert not driver.conn.streams


def test_connection_follows_stream_state_rules() -> None:
    """Check the rule for each frame type and stream state against a live connection."""
    for (kind, state), rule in sorted(FRAME_RULES.items()):
        if kind == CONTINUATION and state is StreamState.ZERO:
            continue  # CONTINUATION is handled the same way on stream 0 as on other streams
        driver = InMemoryHttp2Client()
        sid = _put_stream_in_state(driver, state)
        payload = {HEADERS: driver.encode_header_block("/t.S/Hold")}.get(
            kind, b"\1" * FIXED_PAYLOAD_SIZES.get(kind, 8)
        )
        flags = END_HEADERS | END_STREAM if kind == HEADERS else 0
        lines = driver.send_frame(kind, flags, sid, b"" if kind == SETTINGS else payload)
        label = f"{frames.FRAME_NAMES[kind]} in {state.name}"
        if rule.action is FrameAction.CONNECTION_ERROR:
            assert lines[-1].startswith("GOAWAY"), label
            assert rule.code.name in lines[-1], label
        elif rule.action is FrameAction.STREAM_ERROR:
            assert lines == [f"RST_STREAM {sid} {rule.code.name}"], label
        else:
            assert lines == [], label
            assert not driver.conn.closed, label


def _put_stream_in_state(driver: InMemoryHttp2Client, state: StreamState) -> int:
    """Put a stream in the given state and return its ID."""
    if state is StreamState.OPEN:
        driver.send(build_incomplete_request(driver))
    elif state is StreamState.ENDED:
        driver.send(driver.build_request(1, path="/t.S/Hold"))
    elif state is StreamState.CLOSED:
        driver.send(driver.build_request(1))
    elif state is StreamState.LINGERING:
        driver.send(driver.build_headers(1, "/t.S/Nope"))
    assert state in (StreamState.ZERO, StreamState.IDLE) or driver.conn.get_stream_state(1) is state
    return 0 if state is StreamState.ZERO else 1


# Cases that depend on timing or take several steps


def test_frames_within_rate_limit_are_not_a_flood() -> None:
    driver = InMemoryHttp2Client(limits=LOW_RATE_LIMITS)
    for _ in range(30):
        driver.now += 1.0
        assert driver.send(frames.encode_settings({})) == ["SETTINGS 0 ACK"]
    assert not driver.conn.closed


@pytest.mark.parametrize(
    "preface",
    [
        pytest.param(b"PRI * HTTP/2.0\r\n\r\nXX", id="wrong preface"),
        pytest.param(b"GET / HTTP/1.1\r\n\r\n", id="HTTP/1.1"),
        pytest.param(PREFACE + frames.encode_ping(b"x" * 8), id="not SETTINGS first"),
        pytest.param(PREFACE + encode_frame(SETTINGS, ACK, 0, b""), id="an ACK of SETTINGS first"),
    ],
)
def test_invalid_preface_closes_connection(preface: bytes) -> None:
    driver = InMemoryHttp2Client(handshake=False)
    lines = driver.send(preface)
    assert lines[-1].startswith("GOAWAY 0 last=0 PROTOCOL_ERROR")
    assert driver.conn.closed


@pytest.mark.parametrize(
    "complete_frames", [True, False], ids=["in CONTINUATION", "within a frame"]
)
def test_slowly_sent_headers_time_out(complete_frames: bool) -> None:
    driver = InMemoryHttp2Client()
    raw = encode_frame(HEADERS, 0, 1, driver.encode_header_block())
    driver.send(raw if complete_frames else raw[:-3])
    for byte in range(2):
        driver.advance_clock(LIMITS.header_timeout / 2 - 1)
        driver.send(
            encode_frame(CONTINUATION, 0, 1, b"") if complete_frames else raw[-3 + byte :][:1]
        )
        assert not driver.conn.closed
    lines = driver.advance_clock(3.0)
    assert lines[-1].startswith("GOAWAY 0 last=0 ENHANCE_YOUR_CALM")


def test_streams_beyond_concurrency_limit_are_refused() -> None:
    driver = InMemoryHttp2Client(limits=Limits(max_concurrent_streams=2), handshake=False)
    lines = driver.send(PREFACE + frames.encode_settings({}))
    assert "MAX_CONCURRENT_STREAMS=2" in lines[0]
    for sid in (1, 3):
        assert driver.send(driver.build_request(sid, path="/t.S/Hold")) == []
    assert driver.send(driver.build_request(5)) == ["RST_STREAM 5 REFUSED_STREAM"]
    driver.calls[0].reply(b"done")
    assert driver.flush() == expected_response(1, b"done")
    assert driver.send(driver.build_request(7)) == expected_response(7, b"hello")


def test_number_of_lingering_streams_is_limited() -> None:
    driver = InMemoryHttp2Client()
    for sid in range(1, 2001, 2):
        driver.send(driver.build_headers(sid, "/t.S/Nope"))
    assert len(driver.conn._lingering) == LIMITS.max_lingering


def test_other_connections_are_served_during_attack() -> None:
    """An attack on one connection does not affect a second connection, even though both use the
    same gRPC handlers."""
    methods = InMemoryHttp2Client().create_default_methods()
    bad, good = InMemoryHttp2Client(methods), InMemoryHttp2Client(methods)
    sid = 1
    for case in CASES:
        if case.limits is LIMITS:
            bad = InMemoryHttp2Client(methods)
            bad.send(case.build_input(bad))
            assert good.send(good.build_request(sid)) == expected_response(sid, b"hello")
            sid += 2
