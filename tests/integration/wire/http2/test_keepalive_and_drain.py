"""Tests for keepalive pings, graceful shutdown and oversized status messages."""

from __future__ import annotations

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.frames import SettingsParameter
from kvorum._wire.http2.core.limits import Limits
from tests.integration.wire.http2.connection_driver import (
    InMemoryHttp2Client,
    expected_error,
    expected_response,
)

NOW_PATH, HOLD_PATH, STREAM_PATH = "/t.S/Now", "/t.S/Hold", "/t.S/Stream"


PING = frames.encode_ping(b"12345678")
PONG = "PING 0 ACK 3132333435363738"


def test_pings_are_acknowledged() -> None:
    driver = InMemoryHttp2Client()
    assert driver.send(PING) == [PONG]


def test_repeated_pings_without_calls_close_connection() -> None:
    """While no call is active, repeated pings count as violations ("strikes"), even if they are a
    minute apart. As in grpc-go, the server closes the connection after three strikes."""
    driver = InMemoryHttp2Client()
    for _ in range(3):
        assert driver.send(PING) == [PONG]
        driver.now += 60
    assert driver.send(PING) == [PONG, "GOAWAY 0 last=0 ENHANCE_YOUR_CALM too_many_pings"]
    assert driver.conn.closed


def test_pings_during_call_are_allowed_every_five_seconds() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_headers(1, STREAM_PATH))
    for _ in range(20):
        assert driver.send(PING) == [PONG]
        driver.now += 5.1
    driver.now -= 5.1
    for _ in range(2):
        driver.now += 1
        assert driver.send(PING) == [PONG]
    driver.now += 1
    assert driver.send(PING)[-1] == "GOAWAY 0 last=1 ENHANCE_YOUR_CALM too_many_pings"


def test_responses_reset_ping_strikes() -> None:
    """Clients send a ping after each burst of data to estimate the bandwidth. The server must not
    treat these pings as abuse."""
    driver = InMemoryHttp2Client()
    for sid in range(1, 2001, 2):
        assert driver.send(driver.build_request(sid) + PING) == [
            *expected_response(sid, b"hello"),
            PONG,
        ]
    for sid in range(2001, 2021, 2):
        assert driver.send(driver.build_headers(sid, "/t.S/Nope", end=True) + PING)[-1] == PONG


def test_pings_without_calls_can_be_permitted() -> None:
    driver = InMemoryHttp2Client(limits=Limits(permit_without_stream=True))
    for _ in range(20):
        assert driver.send(PING) == [PONG]
        driver.now += 5.1


def test_server_pings_and_then_disconnects_silent_client() -> None:
    driver = InMemoryHttp2Client(limits=Limits(keepalive_interval=60.0, keepalive_timeout=20.0))
    driver.advance_clock(30)
    driver.send(driver.build_request(1))
    assert driver.advance_clock(59) == []
    lines = driver.advance_clock(1.5)
    assert lines == [f"PING 0 {b'kvorum'.hex()}006b"]
    driver.send(frames.encode_ping(b"kvorum\0k", ack=True))
    assert driver.advance_clock(59) == []
    assert len(driver.advance_clock(1.5)) == 1
    assert driver.advance_clock(19) == []
    assert driver.advance_clock(2) == [
        "GOAWAY 0 last=1 SETTINGS_TIMEOUT no response to keepalive ping"
    ]
    assert driver.conn.closed


def test_draining_lets_calls_finish() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, path=HOLD_PATH))
    driver.conn.drain(driver.now)
    driver.conn.drain(driver.now)
    lines = driver.flush()
    assert lines[0] == "GOAWAY 0 last=2147483647 NO_ERROR"
    assert lines[1].startswith("PING 0 ")
    assert len(lines) == 2
    # A call that was already in flight when the GOAWAY was sent is still served.
    assert driver.send(driver.build_request(3)) == expected_response(3, b"hello")
    pong = frames.encode_ping(bytes.fromhex(lines[1].split()[-1]), ack=True)
    assert driver.send(pong) == ["GOAWAY 0 last=3 NO_ERROR"]
    assert driver.send(driver.build_request(5)) == ["RST_STREAM 5 REFUSED_STREAM"]
    assert not driver.conn.closed
    driver.calls[0].reply(b"done")
    assert driver.flush() == expected_response(1, b"done")
    assert driver.conn.closed


def test_drain_does_not_wait_for_unresponsive_client() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, path=HOLD_PATH))
    driver.conn.drain(driver.now)
    driver.flush()
    assert driver.advance_clock(4.9) == []
    assert driver.advance_clock(0.2) == ["GOAWAY 0 last=1 NO_ERROR"]


def test_idle_connection_is_drained_immediately() -> None:
    driver = InMemoryHttp2Client(handshake=False)
    driver.conn.drain(driver.now)
    assert driver.flush()[-1] == "GOAWAY 0 last=0 NO_ERROR"
    assert driver.conn.closed


def test_status_exceeding_client_header_limit_resets_stream() -> None:
    driver = InMemoryHttp2Client()
    driver.send(frames.encode_settings({SettingsParameter.MAX_HEADER_LIST_SIZE: 100}))
    driver.send(driver.build_request(1, path=HOLD_PATH))
    driver.calls[0].fail(3, "x" * 200)
    assert driver.flush() == ["RST_STREAM 1 INTERNAL_ERROR"]


def test_long_status_uses_continuation_frames() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, path=HOLD_PATH))
    driver.calls[0].fail(3, "x" * 40_000)
    assert driver.flush() == [expected_error(1, 3, "x" * 40_000)]
