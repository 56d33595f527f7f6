"""grpc-go sizes its windows by the bytes that arrive before the ack of a particular PING."""

from __future__ import annotations

from kvorum._wire.http2.core import frames
from kvorum._wire.http2.server.connection import BDP_PING, BDP_SAMPLE_BYTES, BDP_SAMPLE_SECONDS
from tests.integration.wire.http2.connection_driver import InMemoryHttp2Client, expected_response

PING = frames.encode_ping(BDP_PING)
ACK = "PING 0 ACK 02041010090e0707"


def test_ack_waits_for_sample_but_responses_and_keepalives_do_not() -> None:
    driver = InMemoryHttp2Client()
    for sid in range(1, 40, 4):
        assert driver.send(PING) == []
        driver.now += 0.6 * BDP_SAMPLE_SECONDS
        assert driver.send(driver.build_request(sid)) == expected_response(sid, b"hello")
        assert driver.send(frames.encode_ping(bytes(8))) == ["PING 0 ACK 0000000000000000"]
        driver.now += 0.6 * BDP_SAMPLE_SECONDS
        assert driver.send(driver.build_request(sid + 2))[-1] == ACK


def test_silent_client_gets_exactly_one_ack() -> None:
    driver = InMemoryHttp2Client()
    assert driver.send(PING) == []
    assert driver.advance_clock(1) == [ACK]
    assert driver.advance_clock(60) == []


def test_large_response_ends_sample_early() -> None:
    driver = InMemoryHttp2Client()
    driver.send(driver.build_request(1, path="/t.S/Hold"))
    driver.calls[0].reply(bytes(2 * BDP_SAMPLE_BYTES))
    driver.flush()
    assert driver.send(PING) == []
    quarter = b"".join(frames.encode_window_update(sid, BDP_SAMPLE_BYTES // 4) for sid in (0, 1))
    assert [ACK in driver.send(quarter) for _ in range(5)] == [False, False, False, True, False]


def test_flood_of_these_pings_closes_connection() -> None:
    driver = InMemoryHttp2Client()
    assert driver.send(PING * 10)[-1] == "GOAWAY 0 last=0 ENHANCE_YOUR_CALM too_many_pings"
    assert driver.advance_clock(1) == []
