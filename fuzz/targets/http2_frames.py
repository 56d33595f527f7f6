"""Fuzzes the HTTP/2 layer with unexpected frame sequences, frame floods and abandoned streams."""

from __future__ import annotations

import socket
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from bench.loadgen.http2_frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    FRAME_HEADER,
    GOAWAY,
    HEADERS,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    add_grpc_prefix,
    build_request_headers,
    encode_frame,
    encode_settings,
    encode_stateless_headers,
    encode_window_update,
)
from fuzz import fuzzing_protobuf_encoder, message_generator
from fuzz.bytes_literal import format_bytes_literal
from fuzz.fixtures.auth_server_pair import AuthKvorumEtcdFixture
from fuzz.replayable_random_source import ReplayableRandomSource
from fuzz.server_processes import Server
from fuzz.targets.duplex_socket_io import send_and_receive
from fuzz.targets.rpc_selection import pick_rpc

MAX_CASE_BYTES: Final = 4 << 20
"""Approximate size limit of a generated case."""
REPEAT_COUNTS: Final = (1, 2, 3, 10, 100, 1_000, 20_000)
FINAL_PING: Final = encode_frame(PING, 0, 0, b"the last")
FINAL_PING_ACK: Final = encode_frame(PING, ACK, 0, b"the last")
UNUSUAL_HEADERS: Final[tuple[list[tuple[str, str]], ...]] = (
    [],
    [("a", "b" * 5_000)],
    [("a", "b")] * 200,
    [("A", "b")],
    [(":path", "/")],
    [("grpc-timeout", "1x")],
    [("grpc-timeout", "1n")],
    [("content-length", "3")],
    [("grpc-encoding", "gzip")],
    [("connection", "close")],
    [("token", "a\nb")],
    [("a-bin", "!")],
)
INVALID_HEADER_BLOCKS: Final = (
    b"\x80",
    b"\xff\xff\xff\xff\xff\xff",
    b"\x3f\xe1\xff\xff\x7f",
    b"\x00\x85aa",
    b"",
)


@dataclass(frozen=True, slots=True)
class Http2Case:
    """Raw bytes that are sent in pieces after the HTTP/2 connection preface."""

    pieces: tuple[bytes, ...]

    @property
    def description(self) -> str:
        return f"{sum(map(len, self.pieces))} bytes of HTTP/2"

    def run(self, server: Server) -> Any:
        try:
            with socket.create_connection(("127.0.0.1", server.port), timeout=10) as sock:
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                received = send_and_receive(
                    sock, (PREFACE, *self.pieces, FINAL_PING), _is_exchange_complete
                )
        except OSError:
            return "refused"
        return "goes on" if FINAL_PING_ACK in received else "ended"

    def describe_mismatch(self, expected: str, actual: str) -> str:
        """Never report a mismatch. The two servers do not have to accept the same frames."""
        return ""

    def format_reproducer(self) -> str:
        data = format_bytes_literal(b"".join((PREFACE, *self.pieces, FINAL_PING)))
        return (
            "sock = socket.create_connection(('127.0.0.1', member.client_port))\n"
            f"sock.sendall({data})\nprint(sock.recv(65536))"
        )


def _is_exchange_complete(received: bytearray) -> bool:
    """Return whether the server has acknowledged the final ping or sent GOAWAY."""
    return FINAL_PING_ACK in received or _has_goaway(received)


def _has_goaway(received: bytearray) -> bool:
    position = 0
    while len(received) - position >= 9:
        word, _, _ = FRAME_HEADER.unpack_from(received, position)
        if word & 255 == GOAWAY:
            return True
        position += 9 + (word >> 8)
    return False


FrameBuilder = Callable[[int], bytes]
"""A function that takes a stream ID and returns the bytes to send on that stream."""


class Http2Target:
    name = "frames"
    create_fixture = AuthKvorumEtcdFixture

    def generate_case(self, choices: ReplayableRandomSource) -> Http2Case:
        parts = [encode_settings({}) if not choices.percent_chance(3) else b""]
        stream, budget = 1, MAX_CASE_BYTES
        for _ in range(1 + choices.int_below(8)):
            generator = choices.pick(FRAME_GENERATORS)
            build_frames = generator(choices)
            for _ in range(choices.pick(REPEAT_COUNTS)):
                if budget > 0:
                    parts.append(build_frames(stream))
                    budget -= len(parts[-1])
                    stream += 2
        return Http2Case(choices.split_randomly(b"".join(parts), 20))


def _generate_call(choices: ReplayableRandomSource) -> FrameBuilder:
    """Generate a complete or partial request."""
    rpc = pick_rpc(choices)
    message = add_grpc_prefix(
        fuzzing_protobuf_encoder.encode_message(
            choices, message_generator.generate_message(choices, rpc.request)
        )[:16_000]
    )
    headers = build_request_headers(rpc.path, "a")
    if choices.percent_chance(20):
        headers += choices.pick(UNUSUAL_HEADERS)
    block = encode_stateless_headers(headers)[:16_000]
    end = END_STREAM if not choices.percent_chance(20) else 0
    return lambda stream: (
        encode_frame(HEADERS, END_HEADERS, stream, block) + encode_frame(DATA, end, stream, message)
    )


def _generate_reset_call(choices: ReplayableRandomSource) -> FrameBuilder:
    """Generate a request that is immediately reset."""
    call, code = _generate_call(choices), choices.int_below(20).to_bytes(4, "big")
    return lambda stream: call(stream) + encode_frame(RST_STREAM, 0, stream, code)


def _generate_failed_login(choices: ReplayableRandomSource) -> FrameBuilder:
    """Generate a login with the wrong password."""
    block = encode_stateless_headers(build_request_headers("/etcdserverpb.Auth/Authenticate", "a"))
    message = add_grpc_prefix(b"\x0a\x04root\x12\x02no")
    return lambda stream: (
        encode_frame(HEADERS, END_HEADERS, stream, block)
        + encode_frame(DATA, END_STREAM, stream, message)
    )


def _generate_ping(choices: ReplayableRandomSource) -> FrameBuilder:
    return _make_constant_builder(encode_frame(PING, 0, 0, b"12345678"))


def _generate_tiny_data_frame(choices: ReplayableRandomSource) -> FrameBuilder:
    """Generate a DATA frame that has at most one byte of payload and does not end the stream."""
    return _make_constant_builder(
        encode_frame(DATA, 0, 1 + choices.int_below(5), b"\0"[: choices.int_below(2)])
    )


def _generate_settings(choices: ReplayableRandomSource) -> FrameBuilder:
    values = 0, 1, 65_535, 2**31 - 1, 2**32 - 1
    return _make_constant_builder(encode_settings({choices.int_below(8): choices.pick(values)}))


def _generate_window_update(choices: ReplayableRandomSource) -> FrameBuilder:
    return _make_constant_builder(
        encode_window_update(choices.int_below(5), choices.pick((1, 0, 2**31 - 1, 2**32 - 1)))
    )


def _generate_invalid_header_block(choices: ReplayableRandomSource) -> FrameBuilder:
    block = choices.pick(INVALID_HEADER_BLOCKS)
    return lambda stream: encode_frame(HEADERS, END_HEADERS, stream, block)


def _generate_continuation_flood(choices: ReplayableRandomSource) -> FrameBuilder:
    """Generate a header block that never ends."""
    times = choices.pick((1, 10, 1000))
    return lambda stream: (
        encode_frame(HEADERS, 0, stream, b"\x83")
        + encode_frame(CONTINUATION, 0, stream, b"") * times
    )


def _generate_random_frame(choices: ReplayableRandomSource) -> FrameBuilder:
    """Generate a frame with a random type, flags and payload."""
    kind = choices.pick((PRIORITY, PUSH_PROMISE, GOAWAY, SETTINGS, DATA, HEADERS, 77))
    payload = bytes(choices.int_below(256) for _ in range(choices.pick((0, 4, 5, 8, 20))))
    return _make_constant_builder(
        encode_frame(kind, choices.pick((0, PADDED, 255)), choices.int_below(9), payload)
    )


def _generate_garbage(choices: ReplayableRandomSource) -> FrameBuilder:
    return _make_constant_builder(
        choices.pick((b"\0", b"GET / HTTP/1.1\r\n\r\n", b"\xff" * 9, PREFACE))
    )


def _make_constant_builder(data: bytes) -> FrameBuilder:
    """Return a builder that ignores the stream ID and always returns `data`."""
    return lambda stream: data


FRAME_GENERATORS: Final = (
    *(
        _generate_call,
        _generate_reset_call,
        _generate_ping,
        _generate_failed_login,
        _generate_tiny_data_frame,
        _generate_settings,
        _generate_window_update,
    ),
    *(
        _generate_invalid_header_block,
        _generate_continuation_flood,
        _generate_random_frame,
        _generate_garbage,
    ),
)
