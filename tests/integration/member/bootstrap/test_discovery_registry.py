"""Tests for how the discovery registry determines the initial cluster members."""

from __future__ import annotations

import pytest

from kvorum._common.types import MemberID
from kvorum._member.bootstrap.discovery_registry import (
    DiscoveredMemberList,
    DiscoveryRegistryError,
    parse_cluster_size,
)


def make_registry(*ids: int, token: str = "t") -> DiscoveredMemberList:
    """Return a registry in which the given member IDs have been registered in order."""
    registry = DiscoveredMemberList(token)
    for revision, number in enumerate(ids, 10):
        assert (
            registry.add_member(
                registry.member_key(MemberID(number)), f"m{number}=u{number}".encode(), revision
            )
            == ""
        )
    return registry


def test_registry_keys_are_derived_from_token() -> None:
    registry = DiscoveredMemberList("tok/1/")
    assert registry.size_key == b"/_etcd/registry/tok/1/_config/size"
    assert registry.members_key == b"/_etcd/registry/tok/1/members"
    assert registry.member_key(MemberID(0xAB)) == b"/_etcd/registry/tok/1/members/ab"


@pytest.mark.parametrize(("value", "size"), [(b"3", 3), (b"+3", 3), (b"007", 7), (b"1", 1)])
def test_valid_size_is_parsed(value: bytes, size: int) -> None:
    assert parse_cluster_size(value) == size


@pytest.mark.parametrize("value", [b"", b"0", b"-1", b"three", b" 3", b"3\n", b"1_0", b"9" * 30])
def test_invalid_size_is_rejected(value: bytes) -> None:
    with pytest.raises(DiscoveryRegistryError, match=r"^discovery: size key is bad$"):
        parse_cluster_size(value)


def test_missing_size_is_rejected() -> None:
    with pytest.raises(DiscoveryRegistryError, match=r"^discovery: size key not found$"):
        parse_cluster_size(None)


def test_earliest_registrations_form_cluster() -> None:
    registry = DiscoveredMemberList("t")
    for revision, number in ((30, 3), (10, 1), (20, 2)):
        registry.add_member(
            registry.member_key(MemberID(number)), b" m%d=u%d\n" % (number, number), revision
        )
    assert registry.format_initial_cluster(2) == "m1=u1,m2=u2"
    assert registry.format_initial_cluster(3) == "m1=u1,m2=u2,m3=u3"


@pytest.mark.parametrize(
    ("key", "value", "error"),
    [
        (b"/_etcd/registry/other/members/5", b"a=b", "invalid peer registry key"),
        (b"/_etcd/registry/t/members/5", b"a", "invalid peer info returned from discovery service"),
        (b"/_etcd/registry/t/members/5", b"", "invalid peer info returned from discovery service"),
        (b"/_etcd/registry/t/members/5", b"\xff", "invalid peer info returned from discovery"),
        (b"/_etcd/registry/t/members/1", b"a=b", "found duplicate peer from discovery service"),
    ],
)
def test_invalid_registration_is_not_added(key: bytes, value: bytes, error: str) -> None:
    registry = make_registry(1)
    assert registry.add_member(key, value, 99).startswith(error)
    assert len(registry) == 1


@pytest.mark.parametrize(
    ("ids", "member", "size", "full"),
    [
        ((), 1, 1, False),
        ((1,), 1, 1, False),
        ((1,), 2, 1, True),
        ((1, 2), 3, 3, False),
        ((1, 2, 3), 3, 3, False),
        ((1, 2, 3), 4, 3, True),
        ((1, 2, 3, 4), 4, 3, True),  # member 4 registered too late
    ],
)
def test_member_is_rejected_when_cluster_is_full(
    ids: tuple[int, ...], member: int, size: int, full: bool
) -> None:
    registry = make_registry(*ids)
    if full:
        with pytest.raises(DiscoveryRegistryError, match=r"^discovery: cluster is full$"):
            registry.check_not_full(MemberID(member), size)
    else:
        registry.check_not_full(MemberID(member), size)


def test_token_may_contain_invalid_utf8() -> None:
    registry = make_registry(1, token="\udcff")
    registry.check_not_full(MemberID(1), 1)
    with pytest.raises(DiscoveryRegistryError):
        registry.check_not_full(MemberID(2), 1)
