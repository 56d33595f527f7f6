"""Tests for HTTP/2 flow control and backpressure in both directions."""

from __future__ import annotations

import gc

import pytest

from kvorum._common.errors import Code
from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.frames import SettingsParameter
from kvorum._wire.http2.core.limits import Limits
from tests.integration.wire.http2.connection_driver import (
    OK_HEADERS,
    OK_TRAILERS,
    InMemoryHttp2Client,
    encode_grpc_message,
    expected_response,
)

NOW_PATH, HOLD_PATH, STREAM_PATH = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


def count_data_bytes(lines: list[str], sid: int = 1) -> int:
    """Return the total size of a stream's DATA frames, ignoring frames under 40 bytes."""
    data_frames = [line.split() for line in lines if line.startswith(f"DATA {sid} ")]
    return sum(int(parts[2]) if parts[-1] == "bytes" else 0 for parts in data_frames)


def test_response_waits_for_stream_window() -> None:
    driver = InMemoryHttp2Client()
    assert driver.send(frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 1000})) == [
        "SETTINGS 0 ACK"
    ]
    lines = driver.send(driver.build_request(1, b"x" * 2995))
    assert lines == [OK_HEADERS.format(1), "DATA 1 1000 bytes"]
    assert driver.send(frames.encode_window_update(1, 500)) == ["DATA 1 500 bytes"]
    # The blocked stream does not delay other streams.
    assert driver.send(driver.build_request(3)) == expected_response(3, b"hello")
    assert driver.send(frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 1100})) == [
        "SETTINGS 0 ACK",
        "DATA 1 100 bytes",
    ]
    # A flow control window can become negative. This one is already at zero, and the new setting
    # shrinks it by 600 bytes.
    assert driver.send(frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 500})) == [
        "SETTINGS 0 ACK"
    ]
    assert driver.send(frames.encode_window_update(1, 600)) == []
    assert driver.send(frames.encode_window_update(1, 401)) == ["DATA 1 401 bytes"]
    assert driver.send(frames.encode_window_update(1, 5000)) == [
        "DATA 1 999 bytes",
        OK_TRAILERS.format(1),
    ]
    assert driver.conn.backlog == 0


def test_responses_share_connection_window() -> None:
    driver = InMemoryHttp2Client()
    driver.send(frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 1_000_000}))
    driver.send(driver.build_request(1, b"x", HOLD_PATH) + driver.build_request(3, b"x", HOLD_PATH))
    for call in driver.calls:
        call.reply(b"y" * 99_995)
    lines = driver.flush()
    assert count_data_bytes(lines, 1) + count_data_bytes(lines, 3) == 65535
    # The two streams take turns.
    assert abs(count_data_bytes(lines, 1) - count_data_bytes(lines, 3)) <= 16384
    lines += driver.send(frames.encode_window_update(0, 200_000 - 65535))
    assert (count_data_bytes(lines, 1), count_data_bytes(lines, 3)) == (100_000, 100_000)
    assert driver.send(driver.build_request(5)) == [OK_HEADERS.format(5)]
    assert driver.send(frames.encode_window_update(0, 10)) == expected_response(5, b"hello")[1:]


def test_large_response_is_split_at_max_frame_size() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, b"x", HOLD_PATH))
    driver.calls[0].reply(b"y" * 40_000)
    lines = driver.flush()
    assert [line for line in lines if line.startswith("DATA")] == [
        "DATA 1 16384 bytes",
        "DATA 1 16384 bytes",
        "DATA 1 7237 bytes",
    ]


def test_full_socket_delays_data_frames() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, b"", STREAM_PATH))
    call = driver.calls[0]
    driver.conn.pause_writing()
    call.send(b"y" * 50_000)
    assert call.backlog == 50_005
    assert driver.flush() == [OK_HEADERS.format(1)]
    # While the socket's send buffer is full, window updates are recorded but no data is sent.
    assert driver.send(frames.encode_window_update(0, 1000)) == []
    assert driver.send(driver.build_request(3)) == [OK_HEADERS.format(3)]
    wake_count = driver.wake_count
    driver.conn.resume_writing()
    assert driver.wake_count == wake_count + 1
    lines = driver.flush()
    assert count_data_bytes(lines) == 50_005
    assert OK_TRAILERS.format(3) in lines
    assert call.backlog == 0
    assert driver.events[-1] == "writable"


def test_reset_stream_frees_its_backlog() -> None:
    driver = InMemoryHttp2Client()
    driver.send(frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 10}))
    driver.send(driver.build_request(1, b"x" * 10_000))
    assert driver.conn.backlog > 0
    driver.send(frames.encode_rst_stream(1, 8))
    assert driver.conn.backlog == 0
    assert driver.send(driver.build_request(3, b"x")) == expected_response(3, b"x")


def test_reset_stream_leaves_send_queue() -> None:
    driver = InMemoryHttp2Client()
    driver.conn.pause_writing()
    for sid in (1, 3):
        driver.send(driver.build_request(sid, b"x" * 10_000))
    assert len(driver.conn.ready_streams) == 2
    driver.send(frames.encode_rst_stream(1, 8))
    assert [stream.sid for stream in driver.conn.ready_streams] == [3]
    driver.conn.resume_writing()
    assert driver.flush() == expected_response(3, b"x" * 10_000)[1:]


@pytest.mark.parametrize("split_offset", [0, 3], ids=["in one frame", "in two frames"])
def test_pending_call_does_not_retain_request_message(split_offset: int) -> None:
    driver = InMemoryHttp2Client()
    message = encode_grpc_message(b"request")
    driver.send(driver.build_headers(1, HOLD_PATH))
    if split_offset:
        driver.send(driver.build_data(1, message[:split_offset]))
    driver.send(driver.build_data(1, message[split_offset:], end=True))
    assert b"request" not in gc.get_referents(driver.calls[0])


def test_paused_handler_withholds_window_updates() -> None:
    limits = Limits(request_window=100_000)
    driver = InMemoryHttp2Client(limits=limits)
    driver.send(driver.build_headers(1, STREAM_PATH))
    driver.calls[0].pause_reading()
    window = limits.request_window
    message = encode_grpc_message(b"m" * 9_995)
    while window >= len(message):
        window -= len(message)
        lines = driver.send(driver.build_data(1, message))
        assert not [line for line in lines if line.startswith("WINDOW_UPDATE 1")]
    assert driver.events == []
    assert driver.conn.recv_backlog == limits.request_window
    driver.calls[0].resume_reading()
    assert driver.events == ["message of 9995"] * 10
    assert driver.flush() == ["WINDOW_UPDATE 1 +100000"]
    assert driver.conn.recv_backlog == 0


def test_handler_can_pause_from_message_callback() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_headers(1, STREAM_PATH))
    call = driver.calls[0]
    on_message = call.on_message
    assert on_message is not None
    call.on_message = lambda message: (on_message(message), call.pause_reading())[0]
    driver.send(
        driver.build_data(
            1,
            encode_grpc_message(b"1") + encode_grpc_message(b"2") + encode_grpc_message(b"3"),
            end=True,
        )
    )
    assert driver.events == ["message b'1'"]
    call.resume_reading()
    call.resume_reading()
    assert driver.events == ["message b'1'", "message b'2'", "message b'3'"]
    call.resume_reading()
    assert driver.events[-1] == "end"


def test_connection_window_is_replenished_immediately() -> None:
    """As in grpc-go, a stream whose handler has stopped reading must not starve the other
    streams."""
    limits = Limits(connection_window=100_000, request_window=90_000)
    driver = InMemoryHttp2Client(limits=limits)
    driver.send(driver.build_headers(1, STREAM_PATH))
    driver.calls[0].pause_reading()
    lines = []
    for _ in range(5):
        lines += driver.send(driver.build_data(1, b"\0" * 16_000))
    credit = sum(int(line.split("+")[1]) for line in lines)
    assert all(line.startswith("WINDOW_UPDATE 0") for line in lines)
    assert credit >= 80_000 - 25_000


def test_stream_window_used_by_padding_is_replenished() -> None:
    driver = InMemoryHttp2Client(limits=Limits(request_window=1000))
    driver.send(driver.build_headers(1, STREAM_PATH))
    padded = bytes((200,)) + encode_grpc_message(b"") + bytes(200)
    for _ in range(20):
        for line in driver.send(frames.encode_frame(frames.DATA, frames.PADDED, 1, padded)):
            assert line.startswith("WINDOW_UPDATE 1 ")


def test_data_for_finished_call_counts_against_connection_window() -> None:
    driver = InMemoryHttp2Client(limits=Limits(connection_window=100_000))
    driver.send(driver.build_headers(1, STREAM_PATH))
    driver.calls[0].fail(Code.INTERNAL, "")
    lines = driver.flush()
    for _ in range(4):
        lines += driver.send(driver.build_data(1, bytes(16_000)))
    assert [line for line in lines if line.startswith("WINDOW_UPDATE 0 ")]


def test_priority_stream_gets_eight_of_nine_frames() -> None:
    driver = InMemoryHttp2Client()
    driver.send(frames.encode_settings({SettingsParameter.INITIAL_WINDOW_SIZE: 1_000_000}))
    driver.send(driver.build_request(1, b"x", HOLD_PATH) + driver.build_headers(3, STREAM_PATH))
    large_read, watch = driver.calls
    watch.has_priority = True
    large_read.reply(b"r" * 900_000)
    driver.flush()  # uses up the connection's window
    watch.send(b"w" * 900_000)
    lines = driver.send(frames.encode_window_update(0, 18 * 16384)) + driver.flush()
    assert (lines.count("DATA 1 16384 bytes"), lines.count("DATA 3 16384 bytes")) == (2, 16)
