"""Compares the fast way to quote bytes with the one for text."""

from __future__ import annotations

from itertools import product

from hypothesis import given
from hypothesis import strategies as st

from kvorum._cli.ctl.quoted_bytes import quote_bytes
from kvorum._cli.framework.go_format import decode_lossless
from kvorum._common.gocompat.text_format import quote

BOUNDARIES = b'\0"a\\\x7f\x80\x8f\x90\x9f\xa0\xbf\xc0\xc2\xdf\xe0\xed\xef\xf0\xf4\xf5\xff'


def assert_same_as_text(data: bytes) -> None:
    assert quote_bytes(data) == quote(decode_lossless(data)).encode()


@given(st.lists(st.binary() | st.text().map(str.encode)).map(b"".join))
def test_mixed_text_and_binary_data(data: bytes) -> None:
    assert_same_as_text(data)


def test_all_pairs_of_bytes() -> None:
    assert_same_as_text(b"".join(map(bytes, product(range(256), repeat=2))))


def test_truncated_overlong_and_out_of_range_sequences() -> None:
    for start in map(bytes, product(BOUNDARIES, repeat=3)):
        assert_same_as_text(start)
        assert_same_as_text(start + b"\x80\x80")
