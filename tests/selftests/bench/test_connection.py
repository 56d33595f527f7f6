"""The client's half of HTTP/2, fed by hand: what counts as a good reply, and what must not."""

from __future__ import annotations

from collections.abc import Callable

import hpack
import pytest

from bench.connection import Connection, Failure
from bench.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    RST_STREAM,
    envelope,
    frame,
)

OPENING = [(":status", "200"), ("content-type", "application/grpc")]
OK = [("grpc-status", "0"), ("grpc-message", "")]


class Peer:
    """The server's half, as far as the tests need one."""

    def __init__(self) -> None:
        self.encoder = hpack.Encoder()

    def headers(self, stream: int, fields: list[tuple[str, str]], *, end: bool = False) -> bytes:
        flags = END_HEADERS | (END_STREAM if end else 0)
        return frame(HEADERS, flags, stream, self.encoder.encode(fields))

    def reply(self, stream: int, message: bytes = b"reply") -> bytes:
        return (
            self.headers(stream, OPENING)
            + frame(DATA, 0, stream, envelope(message))
            + self.headers(stream, OK, end=True)
        )


@pytest.fixture
def connection() -> Connection:
    connection = Connection()
    connection.take()
    return connection


@pytest.fixture
def peer() -> Peer:
    return Peer()


def test_good_replies_are_counted_though_the_table_makes_their_bytes_differ(
    connection: Connection, peer: Peer
) -> None:
    done = [connection.feed(peer.reply(stream)) for stream in (1, 3, 5)]
    assert done == [[1], [3], [5]]
    assert not connection.failures
    assert connection.received == 3 * len(envelope(b"reply"))


BAD_ENDINGS: dict[str, tuple[Callable[[Peer], bytes], Failure]] = {
    "error in the trailers": (
        lambda peer: (
            peer.headers(1, OPENING)
            + peer.headers(1, [("grpc-status", "8"), ("grpc-message", "too many")], end=True)
        ),
        Failure(1, 8, "too many"),
    ),
    "trailers only": (
        lambda peer: peer.headers(
            1, [*OPENING, ("grpc-status", "14"), ("grpc-message", "away")], end=True
        ),
        Failure(1, 14, "away"),
    ),
    "OK without any reply": (
        lambda peer: peer.headers(1, [*OPENING, ("grpc-status", "0")], end=True),
        Failure(1, 13, "grpc-status 0 without a reply"),
    ),
    "reset": (
        lambda peer: frame(RST_STREAM, 0, 1, b"\0\0\0\x07"),
        Failure(1, 2, "stream reset by the server, HTTP/2 error 7"),
    ),
    "end without trailers": (
        lambda peer: peer.headers(1, OPENING) + frame(DATA, END_STREAM, 1, envelope(b"")),
        Failure(1, 13, "the reply ended without trailers"),
    ),
    "HTTP error": (
        lambda peer: peer.headers(1, [(":status", "404")], end=True),
        Failure(1, 13, "HTTP status 404"),
    ),
    "not gRPC": (
        lambda peer: peer.headers(1, [(":status", "200"), ("content-type", "text/html")]),
        Failure(1, 13, "content-type 'text/html'"),
    ),
    "a second opening as trailers": (
        lambda peer: peer.headers(1, OPENING) + peer.headers(1, OPENING, end=True),
        Failure(1, 13, "trailers without grpc-status"),
    ),
    "a status that is no number": (
        lambda peer: peer.headers(1, [*OPENING, ("grpc-status", "fine")], end=True),
        Failure(1, 13, "grpc-status 'fine'"),
    ),
}


@pytest.mark.parametrize("name", BAD_ENDINGS)
@pytest.mark.parametrize("after_good_ones", [False, True])
def test_no_bad_ending_counts_as_good(
    connection: Connection, peer: Peer, name: str, after_good_ones: bool
) -> None:
    ending, expected = BAD_ENDINGS[name]
    if after_good_ones:
        assert connection.feed(peer.reply(3) + peer.reply(5)) == [3, 5]
    assert connection.feed(ending(peer)) == []
    assert connection.failures == [expected]


def test_a_reset_without_error_after_a_whole_reply_is_no_failure(
    connection: Connection, peer: Peer
) -> None:
    """Go's server sends one when its answer overtakes the end of the request."""
    reset = frame(RST_STREAM, 0, 1, b"\0\0\0\0")
    assert connection.feed(peer.reply(1) + reset + peer.reply(3)) == [1, 3]
    assert connection.failures == []


def test_the_same_bytes_may_mean_an_error_once_the_table_has_changed(
    connection: Connection,
) -> None:
    """Index 62 is grpc-status 0 until another field is put before it."""
    good = hpack.Encoder()
    opening = good.encode(OPENING)
    insert = good.encode([("grpc-status", "0")])
    newest = good.encode([("grpc-status", "0")])
    other = good.encode([("grpc-status", "5")])
    assert newest == good.encode([("grpc-status", "5")])
    for stream, trailers in ((1, insert), (3, newest), (5, newest)):
        start = frame(HEADERS, END_HEADERS, stream, opening if stream == 1 else b"\x88\xbf")
        ended = frame(HEADERS, END_HEADERS | END_STREAM, stream, trailers)
        assert connection.feed(start + ended) == [stream]
    connection.feed(frame(HEADERS, END_HEADERS | END_STREAM, 7, other))
    assert connection.feed(frame(HEADERS, END_HEADERS | END_STREAM, 9, newest)) == []
    assert [failure.code for failure in connection.failures] == [5, 5]
