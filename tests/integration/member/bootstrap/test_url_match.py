"""Tests for deciding whether two lists of URLs refer to the same addresses."""

from __future__ import annotations

import asyncio

import pytest

from kvorum._member.bootstrap.url_match import UrlListComparator
from tests.integration.member.bootstrap.network_fakes import FakeResolver

HOST_ADDRESSES = {"a.example": "10.0.0.1", "b.example": "10.0.0.2", "six.example": "fd00::1"}


def describe_mismatch(
    left: list[str], right: list[str], resolver: FakeResolver | None = None
) -> str:
    async def compare_urls() -> str:
        matcher = UrlListComparator(
            resolver or FakeResolver(HOST_ADDRESSES), timeout=0.05, interval=0.01
        )
        return await matcher.describe_mismatch(left, right)

    return asyncio.run(compare_urls())


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (["http://10.0.0.1:1"], ["http://10.0.0.1:1"]),
        (["http://10.0.0.1:1", "http://10.0.0.2:1"], ["http://10.0.0.2:1", "http://10.0.0.1:1"]),
        (["http://a.example:1"], ["http://A.Example:1"]),
        (["http://[::1]:1"], ["http://[0:0:0:0:0:0:0:1]:1"]),
        (["http://10.0.0.1:1"], ["http://[::ffff:10.0.0.1]:1"]),
        (["http://10.0.0.1:1"], ["http://[::FFFF:a00:1]:1"]),
        (["unix://m:1"], ["unix://m:1"]),
    ],
)
def test_equivalent_urls_match_without_dns_lookup(left: list[str], right: list[str]) -> None:
    resolver = FakeResolver()
    assert describe_mismatch(left, right, resolver) == ""
    assert resolver.lookups == []


@pytest.mark.parametrize(
    ("left", "right"),
    [
        (["http://a.example:1"], ["http://10.0.0.1:1"]),
        (["http://a.example:1", "http://b.example:1"], ["http://10.0.0.2:1", "http://10.0.0.1:1"]),
        (["http://six.example:1"], ["http://[fd00::1]:1"]),
    ],
)
def test_host_names_are_resolved(left: list[str], right: list[str]) -> None:
    assert describe_mismatch(left, right) == ""


@pytest.mark.parametrize(
    ("left", "right", "reason"),
    [
        (
            ["http://10.0.0.1:1"],
            ["http://10.0.0.2:1"],
            'resolved urls: "http://10.0.0.1:1" != "http://10.0.0.2:1"',
        ),
        (
            ["http://a.example:1"],
            ["http://b.example:1"],
            'resolved urls: "http://10.0.0.1:1" != "http://10.0.0.2:1"',
        ),
        (
            ["http://a.example:1"],
            ["https://a.example:1"],
            'resolved urls: "http://10.0.0.1:1" != "https://10.0.0.1:1"',
        ),
        (["http://a:1"], [], 'len(["http://a:1"]) != len([])'),
        (
            ["http://a:1"],
            ["http://b:1", "http://c:1"],
            'len(["http://a:1"]) != len(["http://b:1" "http://c:1"])',
        ),
        (
            ["http://nowhere:1"],
            ["http://10.0.0.1:1"],
            'failed to resolve "http://nowhere:1" (lookup nowhere: no such host)',
        ),
        # As in etcd, "localhost" is never resolved to an address.
        (["http://localhost:1"], ["http://127.0.0.1:1"], "localhost"),
        (["unix://m:1"], ["unix://m:2"], 'resolved urls: "unix://m:1" != "unix://m:2"'),
    ],
)
def test_mismatch_is_described(left: list[str], right: list[str], reason: str) -> None:
    assert reason in describe_mismatch(left, right)
