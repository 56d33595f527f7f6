"""The rules for a node's own address, and for learning those of others without a quorum."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvorum._hosting.autocluster.bootstrap_protocol import (
    KnownMember,
    NodeStatusMessage,
    PersistentNodeState,
)
from kvorum._hosting.autocluster.diagnosis import find_conflict
from kvorum._hosting.autocluster.identity import choose_address, choose_listen_host, locate
from kvorum._hosting.autocluster.node_addresses import ResolvedAddress
from kvorum._hosting.autocluster.node_directory import NodeDirectory

LOCAL_IPS = ("10.0.0.1", "127.0.0.1", "127.0.1.1")


def resolve(records: str) -> list[ResolvedAddress]:
    pairs = (record.split("=") for record in records.split())
    return [
        ResolvedAddress(host, host, [ip], [ip] if ip in LOCAL_IPS else []) for host, ip in pairs
    ]


@pytest.mark.parametrize(
    ("records", "stored", "hostname", "waited", "expected"),
    [
        ("a=10.0.0.1 b=10.0.0.1", "b", "pod", 0, "b"),
        ("a=10.0.0.9 b=10.0.0.2", "a", "pod", 3600, "this instance is a"),
        ("a.app=10.0.0.9 b.app=10.0.0.1", "", "a", 0, "this instance is a.app"),
        ("a=10.0.0.9 b=10.0.0.1", "a", "pod", 59, "this instance is a"),
        ("a=10.0.0.9 b=10.0.0.1", "a", "pod", 61, "b"),
        ("a=10.0.0.9 b=10.0.0.1", "a", "b", 0, "b"),
        ("a=10.0.0.1 b=10.0.0.2", "10.0.0.7", "pod", 0, "a"),
        ("a=10.0.0.9 b=10.0.0.2", "", "pod", 0, ""),
        ("a.blue=10.0.0.9 b.blue=10.0.0.2", "", "a", 61, ""),
    ],
)
def test_own_address(records: str, stored: str, hostname: str, waited: int, expected: str) -> None:
    address, reason = choose_address(resolve(records), stored, hostname, waited)
    assert (address or reason.partition(",")[0]) == expected


@pytest.mark.parametrize(
    ("records", "expected"),
    [
        ("a=10.0.0.1 b=10.0.0.2", "10.0.0.1"),
        ("a=127.0.1.1 b=10.0.0.2", "0.0.0.0"),
        ("a=127.0.1.1 b=127.0.0.1", "127.0.1.1"),
        ("localhost=127.0.0.1 b=10.0.0.2", "127.0.0.1"),
    ],
)
def test_wildcard_is_only_used_where_needed(records: str, expected: str) -> None:
    listed = resolve(records)
    assert choose_listen_host(listed[0], listed) == expected


@pytest.mark.parametrize(
    ("directories", "expected"),
    [
        ({"old": "", "new": "x"}, "new"),
        ({"old": "other", "new": "x"}, "new"),
        ({"old": "x", "new": "x"}, "old"),
        ({"new": "x"}, "old"),
        ({"old": "", "unlisted": "x"}, "old"),
        ({"old": "", "new": "x", "unlisted": "x"}, "old"),
    ],
)
def test_new_address_must_be_listed_and_the_only_one(
    directories: dict[str, str], expected: str
) -> None:
    statuses = {
        address: NodeStatusMessage(address, PersistentNodeState(directory)) if directory else "down"
        for address, directory in directories.items()
    }
    assert locate(KnownMember("old", "x"), statuses, ["new"]).address == expected


@pytest.mark.parametrize(
    ("name", "is_data"),
    [
        ("data/member/snap/db", True),
        ("data/member/wal/0.wal.broken", True),
        ("data/member.before-recovery-1/wal/0.wal", True),
        ("data.removed/member/snap/db", True),
        ("data/exit-report", False),
    ],
)
def test_any_database_or_log_counts_as_data(tmp_path: Path, name: str, is_data: bool) -> None:
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).touch()
    assert NodeDirectory(str(tmp_path)).has_any_data() is is_data


def test_member_of_serving_cluster_starts_beside_another_one_and_then_warns(tmp_path: Path) -> None:
    own, peer, stranger = (
        NodeStatusMessage(name, PersistentNodeState(name, cluster=cluster), (*"abc",), serves=True)
        for name, cluster in (("a", "ours"), ("b", "ours"), ("c", "theirs"))
    )
    others, directory = {"b": peer, "c": stranger}, NodeDirectory(str(tmp_path))
    assert not find_conflict(own._replace(serves=False), others, directory)
    assert not find_conflict(own, {"b": peer}, directory)
    assert "c belongs to a different cluster" in find_conflict(own, others, directory)
