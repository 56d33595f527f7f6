"""Frame-level tests of gRPC calls on a server connection."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from kvorum._common.errors import Code, EmptyKey
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.frames import Http2ConnectionError, SettingsParameter
from kvorum._wire.http2.core.limits import Limits
from kvorum._wire.http2.server.call import InstrumentedServerCall, ServerCall
from kvorum._wire.http2.server.connection import DEADLINE_GRACE_SECONDS
from kvorum._wire.http2.server.grpc_method import (
    MAX_CLIENT_VERSIONS,
    CallCounter,
    GrpcMethod,
)
from tests.integration.wire.http2.connection_driver import (
    OK_HEADERS,
    OK_TRAILERS,
    InMemoryHttp2Client,
    encode_grpc_message,
    expected_error,
    expected_response,
)

NOW_PATH, HOLD_PATH, STREAM_PATH = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


def test_connection_starts_with_settings_and_window_update() -> None:
    driver = InMemoryHttp2Client(handshake=False)
    assert driver.send(frames.PREFACE + frames.encode_settings({})) == [
        "SETTINGS 0 MAX_FRAME_SIZE=16384 INITIAL_WINDOW_SIZE=65535 MAX_HEADER_LIST_SIZE=65536",
        f"WINDOW_UPDATE 0 +{16 * 1024 * 1024 - 65535}",
        "SETTINGS 0 ACK",
    ]


def test_unary_call_returns_headers_data_and_trailers() -> None:
    driver = InMemoryHttp2Client()
    assert driver.send(driver.build_request(1, b"hello")) == [
        "HEADERS 1 :status=200 content-type=application/grpc",
        "DATA 1 '\\x00\\x00\\x00\\x00\\x05hello'",
        "HEADERS 1 END grpc-status=0",
    ]


def test_deferred_responses_wake_connection_once() -> None:
    driver = InMemoryHttp2Client()
    assert (
        driver.send(
            driver.build_request(1, path=HOLD_PATH) + driver.build_request(3, path=HOLD_PATH)
        )
        == []
    )
    for call in driver.calls:
        call.reply(b"later")
    assert driver.wake_count == 1
    assert driver.flush() == [*expected_response(1, b"later"), *expected_response(3, b"later")]


def test_server_stream_sends_messages_then_trailers() -> None:
    driver = InMemoryHttp2Client()
    assert driver.send(driver.build_request(1, b"go", STREAM_PATH)) == []
    assert driver.events == ["message b'go'", "end"]
    call = driver.calls[0]
    call.send(b"one")
    call.send(b"two")
    assert driver.flush() == [
        OK_HEADERS.format(1),
        f"DATA 1 {encode_grpc_message(b'one')!r}".replace(" b", " "),
        f"DATA 1 {encode_grpc_message(b'two')!r}".replace(" b", " "),
    ]
    call.finish()
    assert driver.flush() == [OK_TRAILERS.format(1)]


def test_client_stream_delivers_messages_across_frames() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_headers(1, STREAM_PATH))
    driver.send(
        driver.build_data(
            1,
            encode_grpc_message(b"a")
            + encode_grpc_message(b"b")
            + encode_grpc_message(b"long one")[:6],
        )
    )
    assert driver.events == ["message b'a'", "message b'b'"]
    driver.send(driver.build_data(1, encode_grpc_message(b"long one")[6:]))
    driver.send(driver.build_data(1, b"", end=True))
    assert driver.events[2:] == ["message b'long one'", "end"]
    driver.calls[0].reply(b"sum")
    assert driver.flush() == expected_response(1, b"sum")


def test_finished_call_ignores_further_handler_output() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, path=HOLD_PATH))
    call = driver.calls[0]
    call.fail(5, "no")
    driver.flush()
    call.reply(b"x")
    call.send(b"x")
    call.finish()
    call.fail(5, "again")
    call.send_headers()
    assert driver.flush() == []
    assert call.done


# Cancellation, deadlines and errors


def test_canceled_call_notifies_its_handler() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_headers(1, STREAM_PATH) + driver.build_request(3, path=HOLD_PATH))
    driver.calls[1].on_cancel = lambda: driver.events.append("unary cancelled")
    assert driver.send(frames.encode_rst_stream(1, 8) + frames.encode_rst_stream(3, 8)) == []
    assert driver.events == ["cancel", "unary cancelled"]
    assert [call.done for call in driver.calls] == [True, True]
    driver.calls[1].reply(b"late")
    assert driver.flush() == []
    methods = driver.conn.context.methods
    assert methods[HOLD_PATH].handled[Code.CANCELLED] == 1
    assert methods[STREAM_PATH].handled[Code.CANCELLED] == 1


def test_lost_connection_cancels_its_calls() -> None:
    driver = InMemoryHttp2Client()
    driver.send(
        driver.build_headers(1, STREAM_PATH) + driver.build_data(1, encode_grpc_message(b"abc")[:4])
    )
    driver.conn.on_connection_lost()
    assert driver.events == ["cancel"]
    assert driver.conn.recv_backlog == 0
    driver.calls[0].send(b"x")
    assert driver.flush() == []


def test_connection_error_cancels_calls_but_sends_finished_responses() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_headers(1, STREAM_PATH))
    lines = driver.send(driver.build_request(3) + frames.encode_window_update(0, 0))
    assert lines == [
        *expected_response(3, b"hello"),
        "GOAWAY 0 last=3 PROTOCOL_ERROR WINDOW_UPDATE with an increment of 0",
    ]
    assert driver.events == ["cancel"]
    assert isinstance(driver.conn.protocol_error, Http2ConnectionError)


def test_calls_fail_when_deadline_expires() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, path=HOLD_PATH))
    headers = driver.build_headers(3, HOLD_PATH, ("grpc-timeout", "100m"))
    driver.send(headers + driver.build_data(3, encode_grpc_message(b"x"), end=True))
    headers = driver.build_headers(5, STREAM_PATH, ("grpc-timeout", "2S"))
    driver.send(headers + driver.build_data(5, encode_grpc_message(b"x")))
    unary, stream = driver.calls[1], driver.calls[2]
    unary.on_cancel = lambda: driver.events.append("unary cancelled")
    assert driver.advance_clock(DEADLINE_GRACE_SECONDS + 0.09) == []
    assert driver.advance_clock(0.02) == [expected_error(3, 14, "etcdserver: request timed out")]
    stream.send(b"y")
    driver.flush()
    assert driver.advance_clock(2.0) == [
        "HEADERS 5 END grpc-status=4 grpc-message=context deadline exceeded",
        "RST_STREAM 5 NO_ERROR",
    ]
    assert driver.events == ["message b'x'", "unary cancelled", "cancel"]
    assert not driver.calls[0].done
    assert list(driver.conn.streams) == [1]


def test_finished_call_is_removed_from_deadline_queue() -> None:
    driver = InMemoryHttp2Client()
    timeout = ("grpc-timeout", "10S")
    for sid in range(1, 201, 2):
        driver.send(
            driver.build_headers(sid, NOW_PATH, timeout)
            + driver.build_data(sid, encode_grpc_message(b""), end=True)
        )
    assert sum(len(slot) for slot in driver.deadlines._slots.values()) == 0
    assert len(driver.deadlines._slots) == 1


def test_handler_exception_becomes_grpc_status() -> None:
    def raise_key_error(call: ServerCall, message: bytes) -> None:
        raise KeyError("secret")

    def raise_empty_key(call: ServerCall, message: bytes) -> None:
        raise EmptyKey

    def raise_in_stream_handler(call: ServerCall) -> None:
        raise KeyError("secret")

    driver = InMemoryHttp2Client(
        {
            "/t.S/Now": GrpcMethod(raise_key_error),
            "/t.S/Hold": GrpcMethod(raise_empty_key),
            "/t.S/Stream": GrpcMethod(raise_in_stream_handler, streaming=True),
        }
    )
    internal = "internal error: KeyError"
    assert driver.send(driver.build_request(1)) == [expected_error(1, 13, internal)]
    empty = "etcdserver: key is not provided"
    assert driver.send(driver.build_request(3, path=HOLD_PATH)) == [expected_error(3, 3, empty)]
    assert driver.send(driver.build_request(5, path=STREAM_PATH))[0] == expected_error(
        5, 13, internal
    )
    raw = driver.build_request(7)
    assert driver.send(raw[:-1]) + driver.send(raw[-1:]) == [expected_error(7, 13, internal)]
    assert [type(error) for error in driver.reported_errors] == [KeyError] * 3


@pytest.mark.parametrize("event", ["on_message", "on_end", "on_cancel", "on_writable"])
def test_callback_exception_fails_only_its_own_call(event: str) -> None:
    def raise_key_error(*args: bytes) -> None:
        raise KeyError("secret")

    driver = InMemoryHttp2Client()
    driver.send(frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 40_000}))
    driver.send(driver.build_headers(1, STREAM_PATH))
    setattr(driver.calls[0], event, raise_key_error)
    lines = driver.send(driver.build_data(1, encode_grpc_message(b"x"), end=event == "on_end"))
    if event == "on_writable":
        driver.calls[0].send(b"y" * 80_000)
        lines = driver.send(
            frames.encode_window_update(1, 30_000) + frames.encode_window_update(0, 30_000)
        )
        lines += driver.send(frames.encode_window_update(1, 30_000))
    if event == "on_cancel":
        assert driver.send(frames.encode_rst_stream(1, 8)) == []
    else:
        assert any("grpc-status=13" in line for line in lines)
    assert [type(error) for error in driver.reported_errors] == [KeyError]
    assert driver.send(driver.build_request(3)) == expected_response(3, b"hello")


def test_headers_can_span_several_frames() -> None:
    driver = InMemoryHttp2Client()
    block = driver.encode_header_block()
    lines = driver.send_frame(frames.HEADERS, 0, 1, block[:5])
    lines += driver.send_frame(frames.CONTINUATION, 0, 1, block[5:9])
    lines += driver.send_frame(frames.CONTINUATION, frames.END_HEADERS, 1, block[9:])
    assert lines == []
    assert driver.send(
        driver.build_data(1, encode_grpc_message(b"x"), end=True)
    ) == expected_response(1, b"x")


def test_trailers_may_end_a_request() -> None:
    driver = InMemoryHttp2Client()
    driver.send(
        driver.build_headers(1, STREAM_PATH) + driver.build_data(1, encode_grpc_message(b"x"))
    )
    trailers = driver.encoder.encode([("x-checksum", "1")])
    assert driver.send_frame(frames.HEADERS, 5, 1, trailers) == []
    assert driver.events == ["message b'x'", "end"]
    assert (
        driver.send(driver.build_headers(3) + driver.build_data(3, encode_grpc_message(b"x"))) == []
    )
    assert driver.send_frame(frames.HEADERS, 5, 3, trailers) == expected_response(3, b"x")


def test_server_can_respond_before_client_stream_ends() -> None:
    driver = InMemoryHttp2Client()
    driver.send(
        driver.build_headers(1, STREAM_PATH) + driver.build_data(1, encode_grpc_message(b"x"))
    )
    driver.calls[0].reply(b"enough")
    assert driver.flush() == [*expected_response(1, b"enough"), "RST_STREAM 1 NO_ERROR"]


def test_header_cache_size_is_limited() -> None:
    """The cache stays within its limit when a client sends more distinct header blocks than the
    cache can hold."""
    driver = InMemoryHttp2Client(
        {"/t.S/Now": GrpcMethod(lambda call, message: call.reply(message))}
    )
    for number in range(1100):
        sid = 2 * number + 1
        lines = driver.send(
            driver.build_headers(sid, NOW_PATH, ("x-n", str(number)))
            + driver.build_data(sid, encode_grpc_message(b""), end=True)
        )
        assert lines == expected_response(sid, b"")
    assert len(driver.conn.context._header_cache) <= 1024


def test_window_smaller_than_frame_disables_fast_path() -> None:
    driver = InMemoryHttp2Client(limits=Limits(request_window=10_000))
    assert not driver.conn.fast_path_enabled
    assert driver.send(driver.build_request(1)) == expected_response(1, b"hello")
    assert driver.send(
        driver.build_headers(3) + driver.build_data(3, encode_grpc_message(b"x" * 12_000), end=True)
    ) == ["RST_STREAM 3 FLOW_CONTROL_ERROR"]


def test_call_exposes_decoded_metadata() -> None:
    driver = InMemoryHttp2Client()
    extra_headers = [
        ("token", "abc"),
        ("x-bin", "AAEC/w"),
        ("x-bin", "YQ=="),
        ("grpc-timeout", "5S"),
    ]
    driver.send(
        driver.build_headers(1, HOLD_PATH, *extra_headers)
        + driver.build_data(1, encode_grpc_message(b""), end=True)
    )
    assert driver.calls[0].metadata == [
        (":authority", "here:1"),
        ("content-type", "application/grpc"),
        ("token", "abc"),
        ("x-bin", "\x00\x01\x02\xff"),
        ("x-bin", "a"),
    ]
    assert driver.calls[0].path == HOLD_PATH


def test_method_counts_calls_messages_and_status_codes() -> None:
    driver = InMemoryHttp2Client()
    for sid in (1, 3):
        driver.send(driver.build_request(sid))
    raw = driver.build_request(5)
    driver.send(raw[:20])
    driver.send(raw[20:])
    driver.send(driver.build_headers(7, end=True))
    method = driver.conn.context.methods[NOW_PATH]
    assert (method.started, method.received, method.sent) == (4, 3, 3)
    assert {code: n for code, n in enumerate(method.handled) if n} == {0: 3, 13: 1}
    assert repr(method) == "<Method unary started=4 handled=4>"


def test_calls_are_counted_by_client_api_version() -> None:
    driver = InMemoryHttp2Client()
    method = driver.conn.context.methods[NOW_PATH]
    header_sets = [
        (),
        (("client-api-version", "3.7.1"),),
        (("client-api-version", "3.7.1"), ("grpc-timeout", "5S")),
    ]
    for sid, extra_headers in zip((1, 3, 5), header_sets, strict=True):
        driver.send(
            driver.build_headers(sid, NOW_PATH, *extra_headers)
            + driver.build_data(sid, encode_grpc_message(b""), end=True)
        )
    assert {name: counter.started for name, counter in method.versions.items()} == {
        "unknown": 1,
        "3.7.1": 2,
    }
    for number in range(MAX_CLIENT_VERSIONS + 9):
        method.counter_for_version(str(number)).started += 1
    assert len(method.versions) == MAX_CLIENT_VERSIONS + 1
    assert method.versions["other"].started == 11


def test_method_observer_is_notified_once_when_call_ends() -> None:
    driver = InMemoryHttp2Client()
    ended: list[str] = []
    for path in (NOW_PATH, HOLD_PATH, STREAM_PATH):
        driver.conn.context.methods[path].observer = lambda call: lambda: ended.append(call.path)
    assert driver.send(driver.build_request(1)) == expected_response(1, b"hello")
    assert ended == [NOW_PATH]
    driver.send(driver.build_request(3, path=HOLD_PATH) + driver.build_headers(5, STREAM_PATH))
    assert ended == [NOW_PATH]
    driver.send_frame(frames.RST_STREAM, sid=3, payload=bytes(4))
    driver.calls[1].fail(5, "no")
    driver.calls[1].fail(5, "no")
    assert ended == [NOW_PATH, HOLD_PATH, STREAM_PATH]


@pytest.mark.parametrize("fast_path", [True, False])
def test_sampling_does_not_change_responses(fast_path: bool) -> None:
    driver = InMemoryHttp2Client()
    assert driver.conn.fast_path_enabled
    driver.conn.fast_path_enabled = fast_path
    samples: list[tuple[int, bytes, int, int, int]] = []

    def record_sample(call: InstrumentedServerCall) -> None:
        samples.append((call.sid, call.request_prefix, call.received, call.sent, call.code))

    def start_sample(
        call: ServerCall, counter: CallCounter
    ) -> Callable[[InstrumentedServerCall], None]:
        counter.next_sample = counter.started + 2  # sample every second call
        return record_sample

    for path in (NOW_PATH, HOLD_PATH):
        driver.conn.context.methods[path].sampler = start_sample
    for sid in (1, 3, 5, 7):
        message = b"%d" % sid * 2000
        assert driver.send(driver.build_request(sid, message)) == expected_response(sid, message)
    assert samples == [(sid, b"%d" % sid * 1024, 2000, 2000, 0) for sid in (1, 5)]
    driver.send(
        driver.build_request(9, b"a", path=HOLD_PATH)
        + driver.build_request(11, b"b", path=HOLD_PATH)
    )
    for call in driver.calls:
        call.fail(5, "no")
    assert samples[2:] == [(9, b"a", 1, 0, 5)]
