"""Tests that strings and sizes are formatted the same way as in Go."""

from __future__ import annotations

import pytest

from kvorum._cli.framework.go_format import decode_lossless
from kvorum._common.gocompat.text_format import format_byte_size, quote


@pytest.mark.parametrize(
    ("data", "quoted"),
    [
        (b"k1", '"k1"'),
        (b'v"<&>\\', r'"v\"<&>\\"'),
        (b"tab\tnul\0del\x7f", r'"tab\tnul\x00del\x7f"'),
        (b"\x00\x07\x1b\n\x7f\xff", r'"\x00\a\x1b\n\x7f\xff"'),
        ("äöü 漢字 \u00ad\U000e0001".encode(), r'"äöü 漢字 \u00ad\U000e0001"'),
    ],
)
def test_quoting_matches_go(data: bytes, quoted: str) -> None:
    assert quote(decode_lossless(data)) == quoted


@pytest.mark.parametrize(
    ("size", "expected"),
    [
        (0, "0 B"),
        (9, "9 B"),
        (999, "999 B"),
        (2048, "2.0 kB"),
        (20480, "20 kB"),
        (1 << 31, "2.1 GB"),
        (13_460, "14 kB"),
        (9_949_999, "9.9 MB"),
        (9_960_000, "10 MB"),
        (3 * 10**18, "3.0 EB"),
    ],
)
def test_sizes_are_human_readable(size: int, expected: str) -> None:
    assert format_byte_size(size) == expected
