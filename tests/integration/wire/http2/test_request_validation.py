"""Tests that gRPC requests with invalid headers or messages are rejected."""

from __future__ import annotations

import gzip
import zlib

import pytest

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.limits import Limits
from tests.integration.wire.http2.connection_driver import (
    InMemoryHttp2Client,
    encode_grpc_message,
    expected_error,
    expected_response,
)

NOW_PATH, HOLD_PATH, STREAM_PATH = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


@pytest.mark.parametrize(
    ("path", "extra_headers", "expected"),
    [
        ("/t.S/Nope", [], expected_error(1, 12, "unknown method Nope for service t.S")),
        ("/x.Y/Z", [], expected_error(1, 12, "unknown service x.Y")),
        ("/a/b/c", [], expected_error(1, 12, "unknown service a/b")),
        ("/t.S", [], expected_error(1, 12, 'malformed method name: "/t.S"')),
        ("t.S/Now", [], expected_error(1, 12, 'malformed method name: "t.S/Now"')),
        (NOW_PATH, [("grpc-timeout", "0n")], expected_error(1, 4, "context deadline exceeded")),
        (
            NOW_PATH,
            [("grpc-timeout", "S")],
            expected_error(
                1,
                13,
                'malformed grpc-timeout: transport: timeout string is too short: "S"',
                http_status=400,
            ),
        ),
        (
            NOW_PATH,
            [("grpc-timeout", "123456789S")],
            expected_error(
                1,
                13,
                'malformed grpc-timeout: transport: timeout string is too long: "123456789S"',
                http_status=400,
            ),
        ),
        (
            NOW_PATH,
            [("grpc-timeout", "1x")],
            expected_error(
                1,
                13,
                'malformed grpc-timeout: transport: timeout unit is not recognized: "1x"',
                http_status=400,
            ),
        ),
        (
            NOW_PATH,
            [("grpc-timeout", "-1S")],
            expected_error(
                1,
                13,
                'malformed grpc-timeout: strconv.ParseUint: parsing "-1": invalid syntax',
                http_status=400,
            ),
        ),
        (
            NOW_PATH,
            [("grpc-encoding", "snappy")],
            expected_error(
                1,
                12,
                'grpc: Decompressor is not installed for grpc-encoding "snappy"',
                "grpc-accept-encoding=gzip",
            ),
        ),
    ],
)
def test_invalid_headers_are_rejected(
    path: str, extra_headers: list[tuple[str, str]], expected: str
) -> None:
    driver = InMemoryHttp2Client()
    assert driver.send(driver.build_headers(1, path, *extra_headers, end=True)) == [expected]
    assert not driver.conn.streams
    # Repeat the request on a second stream. This time the headers are cached, and the client has
    # not yet sent the body.
    second_error = expected.replace("HEADERS 1", "HEADERS 3")
    assert driver.send(driver.build_headers(3, path, *extra_headers)) == [
        second_error,
        "RST_STREAM 3 NO_ERROR",
    ]


def build_headers_with_overrides(driver: InMemoryHttp2Client, **overrides: str) -> bytes:
    fields = [
        (name, overrides.pop(name.strip(":").replace("-", "_"), value))
        for name, value in [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", NOW_PATH),
            ("content-type", "application/grpc"),
        ]
    ]
    return frames.encode_frame(frames.HEADERS, 5, 1, driver.encoder.encode(fields))


def test_non_post_method_is_rejected() -> None:
    driver = InMemoryHttp2Client()
    text = 'Received a HEADERS frame with :method "GET" which should be POST'
    assert driver.send(build_headers_with_overrides(driver, method="GET")) == [
        expected_error(1, 13, text, http_status=405)
    ]


@pytest.mark.parametrize("content_type", ["application/json", "application/grpcx", ""])
def test_non_grpc_content_type_is_rejected(content_type: str) -> None:
    driver = InMemoryHttp2Client()
    text = f'invalid gRPC request content-type "{content_type}"'
    assert driver.send(build_headers_with_overrides(driver, content_type=content_type)) == [
        expected_error(1, 3, text, http_status=415)
    ]


@pytest.mark.parametrize("content_type", ["application/grpc+proto", "application/grpc;x"])
def test_grpc_content_subtypes_are_accepted(content_type: str) -> None:
    driver = InMemoryHttp2Client()
    lines = driver.send(build_headers_with_overrides(driver, content_type=content_type))
    assert lines == [expected_error(1, 13, "cardinality violation: received no request message")]


# --- messages ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("body", "code", "text"),
    [
        (b"", 13, "cardinality violation: received no request message"),
        (
            encode_grpc_message(b"a") + encode_grpc_message(b"b"),
            13,
            "cardinality violation: received multiple request messages",
        ),
        (encode_grpc_message(b"abc")[:-1], 13, "unexpected EOF"),
        (b"\0\0", 13, "unexpected EOF"),
        (
            encode_grpc_message(b"a", 1),
            13,
            "grpc: compressed flag set with identity or empty encoding",
        ),
        (encode_grpc_message(b"a", 2), 13, "grpc: received unexpected payload format 2"),
        (
            b"\0\xff\xff\xff\xff",
            8,
            "grpc: received message larger than max (4294967295 vs. 2097152)",
        ),
    ],
)
@pytest.mark.parametrize("split", [False, True])
def test_invalid_unary_body_is_rejected(body: bytes, code: int, text: str, split: bool) -> None:
    driver = InMemoryHttp2Client()
    lines = driver.send(driver.build_headers(1))
    offset = len(body) // 2 if split else len(body)
    lines += driver.send(driver.build_data(1, body[:offset], end=not split))
    if split:
        lines += driver.send(driver.build_data(1, body[offset:], end=True))
    assert [line for line in lines if not line.startswith("RST")] == [expected_error(1, code, text)]
    assert driver.conn.recv_backlog == 0


def test_message_size_limit_is_exact() -> None:
    driver = InMemoryHttp2Client(limits=Limits(max_receive_message=100))
    assert driver.send(driver.build_request(1, b"x" * 100)) == expected_response(1, b"x" * 100)
    text = "grpc: received message larger than max (101 vs. 100)"
    assert driver.send(driver.build_request(3, b"x" * 101)) == [expected_error(3, 8, text)]


def test_message_can_be_larger_than_stream_window() -> None:
    """The server must replenish the window while the message is still arriving, or the client could
    never finish sending it."""
    driver = InMemoryHttp2Client(limits=Limits(request_window=65535))
    message = b"x" * 200_000
    body = encode_grpc_message(message)
    lines = driver.send(driver.build_headers(1, HOLD_PATH))
    window = 65535
    for offset in range(0, len(body), 16384):
        chunk = body[offset : offset + 16384]
        window -= len(chunk)
        assert window >= 0
        output = driver.send(driver.build_data(1, chunk, end=offset + 16384 >= len(body)))
        window += sum(
            int(line.split("+")[1]) for line in output if line.startswith("WINDOW_UPDATE 1")
        )
        lines += output
    assert len(driver.calls) == 1


GZIP_HEADER = ("grpc-encoding", "gzip")


def test_gzip_messages_are_decompressed() -> None:
    driver = InMemoryHttp2Client()
    compressed = gzip.compress(b"hello" * 1000)
    body = driver.build_data(1, encode_grpc_message(compressed, 1), end=True)
    assert driver.send(driver.build_headers(1, NOW_PATH, GZIP_HEADER) + body) == expected_response(
        1, b"hello" * 1000
    )
    two_members = gzip.compress(b"one ") + gzip.compress(b"two")
    assert driver.send(
        driver.build_headers(3, NOW_PATH, GZIP_HEADER)
        + driver.build_data(3, encode_grpc_message(two_members, 1), end=True)
    ) == expected_response(3, b"one two")
    uncompressed = driver.build_headers(5, NOW_PATH, GZIP_HEADER) + driver.build_data(
        5, encode_grpc_message(b"not packed"), end=True
    )
    assert driver.send(uncompressed) == expected_response(5, b"not packed")
    assert driver.send(
        driver.build_headers(7, NOW_PATH, GZIP_HEADER)
        + driver.build_data(7, encode_grpc_message(gzip.compress(b""), 1), end=True)
    ) == expected_response(7, b"")


@pytest.mark.parametrize(
    ("compressed", "code", "text"),
    [
        (
            gzip.compress(b"x" * 1_000_000, mtime=0),
            8,
            "grpc: received message after decompression larger than max 1000",
        ),
        (gzip.compress(b"abc", mtime=0)[:-4], 13, "unexpected EOF"),
        (b"not gzip", 13, "incorrect header check"),
        (b"", 13, "unexpected EOF"),
        (zlib.compress(b"abc"), 13, "incorrect header check"),
        (gzip.compress(b"x" * 600, mtime=0) * 2, 8, "larger than max 1000"),
    ],
)
def test_invalid_or_oversized_gzip_is_rejected(compressed: bytes, code: int, text: str) -> None:
    driver = InMemoryHttp2Client(limits=Limits(max_receive_message=1000))
    if len(compressed) > 1000:
        driver = InMemoryHttp2Client(limits=Limits(max_receive_message=len(compressed)))
        text = text.replace("1000", str(len(compressed)))
    body = driver.build_data(1, encode_grpc_message(compressed, 1), end=True)
    lines = driver.send(driver.build_headers(1, NOW_PATH, GZIP_HEADER) + body)
    assert len(lines) == 1
    assert f"grpc-status={code}" in lines[0]
    assert text in lines[0]
