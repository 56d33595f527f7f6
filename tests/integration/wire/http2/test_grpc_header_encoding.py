"""Tests for encoding and decoding the grpc-message and grpc-timeout headers."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvorum._wire.http2.core.grpc_headers import (
    decode_status_message,
    decode_timeout,
    encode_status_message,
    encode_timeout,
)


@given(st.text(max_size=50))
def test_status_messages_round_trip(text: str) -> None:
    expected = text.encode("utf-8", "replace").decode()
    raw = encode_status_message(text)
    assert decode_status_message(raw) == expected
    assert all(0x20 <= byte < 0x7F for byte in raw)


@given(st.floats(1e-9, 1e9))
def test_timeouts_round_trip(seconds: float) -> None:
    raw = encode_timeout(seconds)
    assert len(raw) <= 9
    decoded = decode_timeout(raw)
    assert decoded is not None
    assert seconds * 0.98 - 1e-9 <= decoded <= seconds * 1.000001


@pytest.mark.parametrize(
    ("seconds", "raw"),
    [
        (0.0, b"1n"),
        (0.05, b"50000000n"),
        (5, b"5000000u"),
        (1e10, b"2777777H"),
        (1e30, b"99999999H"),
    ],
)
def test_timeouts_have_expected_encoding(seconds: float, raw: bytes) -> None:
    assert encode_timeout(seconds) == raw
