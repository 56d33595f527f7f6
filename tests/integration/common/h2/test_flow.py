"""Flow control in both directions, and what waits for whom."""

from __future__ import annotations

import gc

import pytest

from kvorum.common.errors import Code
from kvorum.common.h2.core import frames
from kvorum.common.h2.core.frames import SettingsParameter
from kvorum.common.h2.core.limits import Limits
from tests.integration.common.h2.h2wire import OK_HEAD, OK_TAIL, Wire, answer, grpc

NOW, HOLD, STREAM = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


def body_of(lines: list[str], sid: int = 1) -> int:
    """DATA bytes among the lines."""
    sizes = [line.split() for line in lines if line.startswith(f"DATA {sid} ")]
    return sum(int(words[2]) if words[-1] == "bytes" else 0 for words in sizes)


def test_a_reply_waits_for_the_streams_window() -> None:
    wire = Wire()
    assert wire.send(frames.settings({SettingsParameter.INITIAL_WINDOW_SIZE: 1000})) == [
        "SETTINGS 0 ACK"
    ]
    lines = wire.send(wire.request(1, b"x" * 2995))
    assert lines == [OK_HEAD.format(1), "DATA 1 1000 bytes"]
    assert wire.send(frames.window_update(1, 500)) == ["DATA 1 500 bytes"]
    # Another stream is not held up by it.
    assert wire.send(wire.request(3)) == answer(3, b"hello")
    assert wire.send(frames.settings({SettingsParameter.INITIAL_WINDOW_SIZE: 1100})) == [
        "SETTINGS 0 ACK",
        "DATA 1 100 bytes",
    ]
    # A window may become negative: 1500 of 1600 used, 600 taken away.
    assert wire.send(frames.settings({SettingsParameter.INITIAL_WINDOW_SIZE: 500})) == [
        "SETTINGS 0 ACK"
    ]
    assert wire.send(frames.window_update(1, 600)) == []
    assert wire.send(frames.window_update(1, 401)) == ["DATA 1 401 bytes"]
    assert wire.send(frames.window_update(1, 5000)) == ["DATA 1 999 bytes", OK_TAIL.format(1)]
    assert wire.conn.backlog == 0


def test_replies_share_the_connections_window() -> None:
    wire = Wire()
    wire.send(frames.settings({SettingsParameter.INITIAL_WINDOW_SIZE: 1_000_000}))
    wire.send(wire.request(1, b"x", HOLD) + wire.request(3, b"x", HOLD))
    for call in wire.calls:
        call.reply(b"y" * 99_995)
    lines = wire.flush()
    assert body_of(lines, 1) + body_of(lines, 3) == 65535
    assert abs(body_of(lines, 1) - body_of(lines, 3)) <= 16384  # in turns
    lines += wire.send(frames.window_update(0, 200_000 - 65535))
    assert (body_of(lines, 1), body_of(lines, 3)) == (100_000, 100_000)
    assert wire.send(wire.request(5)) == [OK_HEAD.format(5)]
    assert wire.send(frames.window_update(0, 10)) == answer(5, b"hello")[1:]


def test_large_replies_are_cut_into_frames_the_peer_takes() -> None:
    wire = Wire()
    wire.send(wire.request(1, b"x", HOLD))
    wire.calls[0].reply(b"y" * 40_000)
    lines = wire.flush()
    assert [line for line in lines if line.startswith("DATA")] == [
        "DATA 1 16384 bytes",
        "DATA 1 16384 bytes",
        "DATA 1 7237 bytes",
    ]


def test_a_full_socket_keeps_data_back() -> None:
    wire = Wire()
    wire.send(wire.request(1, b"", STREAM))
    call = wire.calls[0]
    wire.conn.hold()
    call.send(b"y" * 50_000)
    assert call.backlog == 50_005
    assert wire.flush() == [OK_HEAD.format(1)]
    # Windows that come meanwhile are counted, but not used.
    assert wire.send(frames.window_update(0, 1000)) == []
    assert wire.send(wire.request(3)) == [OK_HEAD.format(3)]
    woken = wire.woken
    wire.conn.release()
    assert wire.woken == woken + 1
    lines = wire.flush()
    assert body_of(lines) == 50_005
    assert OK_TAIL.format(3) in lines
    assert call.backlog == 0
    assert wire.seen[-1] == "writable"


def test_a_reset_stream_gives_its_backlog_back() -> None:
    wire = Wire()
    wire.send(frames.settings({SettingsParameter.INITIAL_WINDOW_SIZE: 10}))
    wire.send(wire.request(1, b"x" * 10_000))
    assert wire.conn.backlog > 0
    wire.send(frames.rst_stream(1, 8))
    assert wire.conn.backlog == 0
    assert wire.send(wire.request(3, b"x")) == answer(3, b"x")


def test_a_reset_stream_does_not_wait_for_the_socket_any_more() -> None:
    wire = Wire()
    wire.conn.hold()
    for sid in (1, 3):
        wire.send(wire.request(sid, b"x" * 10_000))
    assert len(wire.conn.ready) == 2
    wire.send(frames.rst_stream(1, 8))
    assert [stream.sid for stream in wire.conn.ready] == [3]
    wire.conn.release()
    assert wire.flush() == answer(3, b"x" * 10_000)[1:]


@pytest.mark.parametrize("cut", [0, 3], ids=["in one frame", "in two"])
def test_a_request_is_not_held_while_its_reply_is_awaited(cut: int) -> None:
    wire = Wire()
    message = grpc(b"request")
    wire.send(wire.head(1, HOLD))
    if cut:
        wire.send(wire.data(1, message[:cut]))
    wire.send(wire.data(1, message[cut:], end=True))
    assert b"request" not in gc.get_referents(wire.calls[0])


def test_a_handler_that_does_not_read_stops_the_client() -> None:
    limits = Limits(stream_window=100_000)
    wire = Wire(limits=limits)
    wire.send(wire.head(1, STREAM))
    wire.calls[0].pause_reading()
    window = limits.stream_window
    message = grpc(b"m" * 9_995)
    while window >= len(message):
        window -= len(message)
        lines = wire.send(wire.data(1, message))
        assert not [line for line in lines if line.startswith("WINDOW_UPDATE 1")]
    assert wire.seen == []
    assert wire.conn.recv_backlog == limits.stream_window
    wire.calls[0].resume_reading()
    assert wire.seen == ["message of 9995"] * 10
    assert wire.flush() == ["WINDOW_UPDATE 1 +100000"]
    assert wire.conn.recv_backlog == 0


def test_a_handler_may_pause_within_a_message() -> None:
    wire = Wire()
    wire.send(wire.head(1, STREAM))
    call = wire.calls[0]
    told = call.on_message
    assert told is not None
    call.on_message = lambda message: (told(message), call.pause_reading())[0]
    wire.send(wire.data(1, grpc(b"1") + grpc(b"2") + grpc(b"3"), end=True))
    assert wire.seen == ["message b'1'"]
    call.resume_reading()
    call.resume_reading()
    assert wire.seen == ["message b'1'", "message b'2'", "message b'3'"]
    call.resume_reading()
    assert wire.seen[-1] == "end"


def test_the_connections_window_is_given_back_at_once() -> None:
    """A stream that is not read must not starve the others (as in grpc-go)."""
    limits = Limits(connection_window=100_000, stream_window=90_000)
    wire = Wire(limits=limits)
    wire.send(wire.head(1, STREAM))
    wire.calls[0].pause_reading()
    lines = []
    for _ in range(5):
        lines += wire.send(wire.data(1, b"\0" * 16_000))
    credit = sum(int(line.split("+")[1]) for line in lines)
    assert all(line.startswith("WINDOW_UPDATE 0") for line in lines)
    assert credit >= 80_000 - 25_000


def test_padding_uses_the_streams_window_and_is_given_back() -> None:
    wire = Wire(limits=Limits(stream_window=1000))
    wire.send(wire.head(1, STREAM))
    padded = bytes((200,)) + grpc(b"") + bytes(200)
    for _ in range(20):
        for line in wire.send(frames.frame(frames.DATA, frames.PADDED, 1, padded)):
            assert line.startswith("WINDOW_UPDATE 1 ")


def test_what_comes_too_late_for_a_call_uses_the_connections_window() -> None:
    wire = Wire(limits=Limits(connection_window=100_000))
    wire.send(wire.head(1, STREAM))
    wire.calls[0].fail(Code.INTERNAL, "")
    lines = wire.flush()
    for _ in range(4):
        lines += wire.send(wire.data(1, bytes(16_000)))
    assert [line for line in lines if line.startswith("WINDOW_UPDATE 0 ")]
