"""Texts, JSON, sizes and tables as Go programs write them."""

from __future__ import annotations

import pytest

from kvorum.commands.tools.output import as_text
from kvorum.common.gotext import quote, size_text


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
def test_quoted_as_go_does(data: bytes, quoted: str) -> None:
    assert quote(as_text(data)) == quoted


@pytest.mark.parametrize(
    ("size", "text"),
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
def test_sizes_for_people(size: int, text: str) -> None:
    assert size_text(size) == text
