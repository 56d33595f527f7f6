"""Feed handcrafted frames to the benchmark's HTTP/2 client, and check how it counts responses."""

from __future__ import annotations

from collections.abc import Callable

import hpack
import pytest

from bench.loadgen.http2_connection import Http2Connection, StreamFailure
from bench.loadgen.http2_frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RST_STREAM,
    add_grpc_prefix,
    encode_frame,
)

RESPONSE_HEADERS = [(":status", "200"), ("content-type", "application/grpc")]
OK_TRAILERS = [("grpc-status", "0"), ("grpc-message", "")]


class ServerFrameEncoder:
    """Encode the frames that a server would send."""

    def __init__(self) -> None:
        self.encoder = hpack.Encoder()

    def encode_headers(
        self, stream: int, fields: list[tuple[str, str]], *, end: bool = False
    ) -> bytes:
        flags = END_HEADERS | (END_STREAM if end else 0)
        return encode_frame(HEADERS, flags, stream, self.encoder.encode(fields))

    def encode_response(self, stream: int, message: bytes = b"reply") -> bytes:
        return (
            self.encode_headers(stream, RESPONSE_HEADERS)
            + encode_frame(DATA, 0, stream, add_grpc_prefix(message))
            + self.encode_headers(stream, OK_TRAILERS, end=True)
        )


@pytest.fixture
def connection() -> Http2Connection:
    connection = Http2Connection()
    connection.take_output()
    return connection


@pytest.fixture
def server() -> ServerFrameEncoder:
    return ServerFrameEncoder()


def test_successful_responses_are_counted_despite_hpack_indexing(
    connection: Http2Connection, server: ServerFrameEncoder
) -> None:
    completed = [connection.feed(server.encode_response(stream)) for stream in (1, 3, 5)]
    assert completed == [[1], [3], [5]]
    assert not connection.failures
    assert connection.received_bytes == 3 * len(add_grpc_prefix(b"reply"))


FAILED_RESPONSES: dict[str, tuple[Callable[[ServerFrameEncoder], bytes], StreamFailure]] = {
    "error in the trailers": (
        lambda server: (
            server.encode_headers(1, RESPONSE_HEADERS)
            + server.encode_headers(
                1, [("grpc-status", "8"), ("grpc-message", "too many")], end=True
            )
        ),
        StreamFailure(1, 8, "too many"),
    ),
    "trailers only": (
        lambda server: server.encode_headers(
            1, [*RESPONSE_HEADERS, ("grpc-status", "14"), ("grpc-message", "away")], end=True
        ),
        StreamFailure(1, 14, "away"),
    ),
    "OK without any reply": (
        lambda server: server.encode_headers(
            1, [*RESPONSE_HEADERS, ("grpc-status", "0")], end=True
        ),
        StreamFailure(1, 13, "grpc-status 0 without a reply"),
    ),
    "reset": (
        lambda server: encode_frame(RST_STREAM, 0, 1, b"\0\0\0\x07"),
        StreamFailure(1, 2, "stream reset by the server, HTTP/2 error 7"),
    ),
    "end without trailers": (
        lambda server: (
            server.encode_headers(1, RESPONSE_HEADERS)
            + encode_frame(DATA, END_STREAM, 1, add_grpc_prefix(b""))
        ),
        StreamFailure(1, 13, "the reply ended without trailers"),
    ),
    "HTTP error": (
        lambda server: server.encode_headers(1, [(":status", "404")], end=True),
        StreamFailure(1, 13, "HTTP status 404"),
    ),
    "not gRPC": (
        lambda server: server.encode_headers(
            1, [(":status", "200"), ("content-type", "text/html")]
        ),
        StreamFailure(1, 13, "content-type 'text/html'"),
    ),
    "headers repeated as trailers": (
        lambda server: (
            server.encode_headers(1, RESPONSE_HEADERS)
            + server.encode_headers(1, RESPONSE_HEADERS, end=True)
        ),
        StreamFailure(1, 13, "trailers without grpc-status"),
    ),
    "non-numeric status": (
        lambda server: server.encode_headers(
            1, [*RESPONSE_HEADERS, ("grpc-status", "fine")], end=True
        ),
        StreamFailure(1, 13, "grpc-status 'fine'"),
    ),
}


@pytest.mark.parametrize("name", FAILED_RESPONSES)
@pytest.mark.parametrize("after_successes", [False, True])
def test_failed_response_never_counts_as_success(
    connection: Http2Connection, server: ServerFrameEncoder, name: str, after_successes: bool
) -> None:
    encode_failure, expected = FAILED_RESPONSES[name]
    if after_successes:
        assert connection.feed(server.encode_response(3) + server.encode_response(5)) == [3, 5]
    assert connection.feed(encode_failure(server)) == []
    assert connection.failures == [expected]


def test_no_error_reset_after_complete_response_is_ignored(
    connection: Http2Connection, server: ServerFrameEncoder
) -> None:
    """Go's server resets the stream if it responds before the request has ended."""
    reset = encode_frame(RST_STREAM, 0, 1, b"\0\0\0\0")
    assert connection.feed(server.encode_response(1) + reset + server.encode_response(3)) == [1, 3]
    assert connection.failures == []


def test_same_trailer_bytes_can_mean_error_after_hpack_table_change(
    connection: Http2Connection,
) -> None:
    """HPACK index 62 refers to the newest entry in the dynamic table. It stops meaning
    ``grpc-status: 0`` as soon as another field is added."""
    encoder = hpack.Encoder()
    headers = encoder.encode(RESPONSE_HEADERS)
    insert = encoder.encode([("grpc-status", "0")])
    newest = encoder.encode([("grpc-status", "0")])
    other = encoder.encode([("grpc-status", "5")])
    assert newest == encoder.encode([("grpc-status", "5")])
    for stream, trailers in ((1, insert), (3, newest), (5, newest)):
        start = encode_frame(HEADERS, END_HEADERS, stream, headers if stream == 1 else b"\x88\xbf")
        ended = encode_frame(HEADERS, END_HEADERS | END_STREAM, stream, trailers)
        assert connection.feed(start + ended) == [stream]
    connection.feed(encode_frame(HEADERS, END_HEADERS | END_STREAM, 7, other))
    assert connection.feed(encode_frame(HEADERS, END_HEADERS | END_STREAM, 9, newest)) == []
    assert [failure.code for failure in connection.failures] == [5, 5]
