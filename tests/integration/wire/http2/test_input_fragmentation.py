"""Tests that the server behaves the same however its input is split into reads, and whether or not
it uses the fast path."""

from __future__ import annotations

from math import inf

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.core.frames import (
    DATA,
    END_HEADERS,
    END_STREAM,
    HEADERS,
    PADDED,
    PREFACE,
    encode_frame,
)
from kvorum._wire.http2.core.limits import Limits
from tests.integration.wire.http2.connection_driver import (
    InMemoryHttp2Client,
    ParsedFrame,
    encode_grpc_message,
    expected_response,
)

LIMITS = Limits(max_receive_message=500, max_concurrent_streams=6)

MESSAGES = st.sampled_from([b"", b"a", b"hello", b"x" * 300, b"y" * 501])
PATHS = st.sampled_from(
    ["/t.S/Now", "/t.S/Now", "/t.S/Now", "/t.S/Hold", "/t.S/Stream", "/t.S/None", "bad"]
)
EXTRA_HEADERS = st.sampled_from(
    [
        (),
        (),
        (("x-a", "1"),),
        (("grpc-timeout", "5S"),),
        (("grpc-timeout", "17"),),
        (("grpc-timeout", "0n"),),
        (("content-length", "10"),),
        (("content-length", "11"),),
        (("grpc-encoding", "gzip"),),
        (("grpc-encoding", "snappy"),),
        (("X-Bad", "1"),),
        (("x-bin", "AAEC"),),
        (("x-bin", "?"),),
    ]
)
# Ways to frame a request body. Only those in the first list take the fast path.
FAST_PATH_FRAMINGS = ["plain", "plain", "late body", "late body"]
GENERAL_PATH_FRAMINGS = ["padded", "halves", "two", "late end", "flag", "no end", "short"]
FRAMINGS = st.sampled_from(FAST_PATH_FRAMINGS + GENERAL_PATH_FRAMINGS)
REQUESTS = st.tuples(PATHS, EXTRA_HEADERS, MESSAGES, FRAMINGS)
CONTROL_STEPS = st.sampled_from(
    ["ping", "update", "reset", "settings", "priority", "unknown", "sid jump"]
)
SCRIPTS = st.lists(REQUESTS | CONTROL_STEPS, max_size=12)


def encode_script(driver: InMemoryHttp2Client, script: list[object]) -> bytes:
    sid = 1
    out = [PREFACE, frames.encode_settings({})]
    late_bodies: list[bytes] = []
    for step in script:
        if isinstance(step, tuple):
            path, extra, message, framing = step
            out += [
                driver.build_headers(sid, path, *extra),
                build_body_frames(driver, sid, message, framing),
            ]
            if framing == "late body":  # some clients send all HEADERS frames first
                late_bodies.append(out.pop())
            sid += 2
        elif step == "sid jump":
            sid += 10
        else:
            out.append(build_control_frame(str(step), max(1, sid - 2)))
    return b"".join(out + late_bodies)


def build_body_frames(driver: InMemoryHttp2Client, sid: int, message: bytes, framing: str) -> bytes:
    data = encode_grpc_message(message)
    half = len(data) // 2
    if framing == "padded":
        return encode_frame(DATA, PADDED | END_STREAM, sid, b"\3" + data + b"\0\0\0")
    if framing == "halves":
        return driver.build_data(sid, data[:half]) + driver.build_data(sid, data[half:], end=True)
    if framing == "two":
        return driver.build_data(sid, data + data, end=True)
    if framing == "late end":
        return driver.build_data(sid, data) + driver.build_data(sid, b"", end=True)
    if framing == "flag":
        return driver.build_data(sid, encode_grpc_message(message, 1), end=True)
    if framing == "short":
        return driver.build_data(sid, data[:-1], end=True)
    return driver.build_data(sid, data, end=framing != "no end")


def build_control_frame(kind: str, sid: int) -> bytes:
    return {
        "ping": frames.encode_ping(b"12345678"),
        "update": frames.encode_window_update(0, 100),
        "reset": frames.encode_rst_stream(sid, 8),
        "settings": frames.encode_settings({frames.SettingsParameter.INITIAL_WINDOW_SIZE: 70_000}),
        "priority": encode_frame(frames.PRIORITY, 0, sid, b"\0\0\0\0x"),
        "unknown": encode_frame(0x55, 0xFF, sid, b"whatever"),
    }[kind]


def run_connection(
    raw: bytes, split_offsets: list[int], *, fast_path: bool = True, deadline: float = inf
) -> list[str]:
    """Feed `raw` to a new connection and return its output frames, handler events and counters.

    With a `deadline` of 0, the server handles only one call per event loop iteration.
    """
    driver = InMemoryHttp2Client(limits=LIMITS, handshake=False)
    if not fast_path:
        driver.conn.on_first_settings = lambda: None
    sent: list[ParsedFrame] = []
    for offset, end in zip([0, *split_offsets], [*split_offsets, len(raw)], strict=True):
        driver.conn.receive(raw[offset:end], driver.now, deadline)
        sent += driver.read_frames()
        while driver.conn.has_pending_input:
            driver.conn.receive(b"", driver.now, deadline)
            sent += driver.read_frames()
    conn = driver.conn
    counters = [
        f"{path} {method.started} {method.received} {method.sent} {method.handled}"
        for path, method in sorted(conn.context.methods.items())
    ]
    windows = [f"{conn.data_sent} {conn.recv_backlog} {conn.last_sid} {sorted(conn.streams)}"]
    return [*map(str, sent), *driver.events, *counters, *windows]


@settings(max_examples=100)
@given(SCRIPTS, st.data())
@example([("/t.S/Now", (), b"hello", "plain"), "reset", "sid jump", "update"], None)
@pytest.mark.slow
def test_split_input_gives_same_result(script: list[object], data: st.DataObject | None) -> None:
    raw = encode_script(InMemoryHttp2Client(handshake=False), script)
    expected = run_connection(raw, [])
    if data is not None:
        split_offsets = data.draw(st.lists(st.integers(0, len(raw)), max_size=10).map(sorted))
        assert run_connection(raw, split_offsets) == expected
    assert run_connection(raw, list(range(1, len(raw)))) == expected
    assert run_connection(raw, [], deadline=0.0) == expected


@settings(max_examples=60)
@given(SCRIPTS)
@pytest.mark.interpreted_only
def test_fast_path_matches_general_path(script: list[object]) -> None:
    raw = encode_script(InMemoryHttp2Client(handshake=False), script)
    assert run_connection(raw, []) == run_connection(raw, [], fast_path=False)


@settings(max_examples=80)
@given(st.binary(max_size=200), SCRIPTS)
def test_random_input_never_raises(noise: bytes, script: list[object]) -> None:
    driver = InMemoryHttp2Client(limits=LIMITS, handshake=False)
    driver.send(encode_script(driver, script) + noise)
    driver.advance_clock(1.0)
    assert driver.conn.recv_backlog >= 0
    assert not driver.reported_errors


@settings(max_examples=60)
@given(SCRIPTS, st.integers(0, 5000), st.integers(0, 255))
def test_corrupt_byte_never_raises(script: list[object], offset: int, byte: int) -> None:
    driver = InMemoryHttp2Client(limits=LIMITS, handshake=False)
    raw = bytearray(encode_script(driver, script))
    raw[offset % len(raw)] = byte
    driver.conn.receive(bytes(raw), driver.now)
    driver.conn.take_output()
    driver.conn.on_connection_lost()
    assert driver.conn.recv_backlog == 0
    assert driver.conn.backlog == 0
    assert not driver.reported_errors


def test_requests_in_one_read_get_responses_in_one_write() -> None:
    driver = InMemoryHttp2Client()
    raw = b"".join(driver.build_request(sid, b"%d" % sid) for sid in range(1, 41, 2))
    lines = driver.send(raw)
    assert lines == [
        line for sid in range(1, 41, 2) for line in expected_response(sid, b"%d" % sid)
    ]
    assert driver.wake_count == 0


@pytest.mark.interpreted_only
def test_simple_requests_use_fast_path() -> None:
    """If the fast path were never used, the tests above would compare the general path with
    itself."""
    driver = InMemoryHttp2Client()
    general_path_offsets: list[int] = []
    frame_at = driver.conn._process_frame_at

    def record_and_parse_frame(data: bytes, pos: int, end: int) -> int:
        general_path_offsets.append(pos)
        return frame_at(data, pos, end)

    driver.conn._process_frame_at = record_and_parse_frame
    driver.send(driver.build_request(1) + driver.build_request(3))
    driver.send(
        driver.build_headers(5) + driver.build_headers(7, "/t.S/Now", ("grpc-timeout", "7S"))
    )
    driver.send(
        driver.build_data(7, encode_grpc_message(b"x"), end=True)
        + driver.build_data(5, encode_grpc_message(b"x"), end=True)
    )
    assert general_path_offsets == []
    driver.conn.fast_path_enabled = False
    assert driver.send(driver.build_request(9)) == expected_response(9, b"hello")
    assert len(general_path_offsets) == 2


def test_hpack_table_change_invalidates_header_cache() -> None:
    """After an insertion into the HPACK table, the same bytes decode to different headers."""
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1) + driver.build_request(3))
    block = driver.encode_header_block()  # by now, every field is in the HPACK table
    assert block in driver.conn._header_cache
    driver.send(driver.build_headers(5, "/t.S/None", end=True))
    assert block not in driver.conn._header_cache
    stale_request = encode_frame(HEADERS, END_HEADERS, 7, block) + driver.build_data(
        7, encode_grpc_message(b"?"), end=True
    )
    assert driver.send(stale_request) != expected_response(7, b"?")
