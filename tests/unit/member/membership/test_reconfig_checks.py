"""Test which membership changes are allowed with ``--strict-reconfig-check``."""

from __future__ import annotations

import pytest

from kvorum._common.types import MemberID
from kvorum._member.membership import ClusterMember, reconfig_checks


def make_members(kinds: str) -> list[ClusterMember]:
    """Build one member for each letter in `kinds`.

    The letters are "S" (started voter), "n" (unstarted voter), "L" (started learner), and "l"
    (unstarted learner).
    """
    return [
        ClusterMember(MemberID(number), (), "m" if kind in "SL" else "", is_learner=kind in "Ll")
        for number, kind in enumerate(kinds, 1)
    ]


@pytest.mark.parametrize(
    ("kinds", "allowed"),
    [
        ("S", True),
        ("n", False),
        ("SS", True),
        ("Sn", False),
        ("SSS", True),
        ("SSn", False),
        ("SSSn", True),
        ("SSSnn", False),
        ("SL", True),
        ("SSnL", False),
        ("Sl", True),
    ],
)
def test_add_requires_quorum_of_started_members(kinds: str, allowed: bool) -> None:
    assert reconfig_checks.has_started_quorum_after_add(make_members(kinds)) is allowed


@pytest.mark.parametrize(
    ("kinds", "removed_id", "allowed"),
    [
        ("S", 1, False),
        ("SS", 1, True),
        ("Sn", 1, False),
        ("Sn", 2, True),
        ("SSS", 1, True),
        ("SSn", 1, False),
        ("SSn", 3, True),
        ("SSL", 1, True),
        ("SnL", 1, False),
        ("SSSn", 4, True),
        ("SSnn", 1, False),
        ("S", 9, True),
    ],
)
def test_remove_requires_quorum_of_started_members(
    kinds: str, removed_id: int, allowed: bool
) -> None:
    assert (
        reconfig_checks.has_started_quorum_after_remove(make_members(kinds), MemberID(removed_id))
        is allowed
    )


@pytest.mark.parametrize(
    ("kinds", "allowed"),
    [("SL", True), ("nL", False), ("SnL", True), ("SnnL", False), ("SSnL", True), ("Sl", True)],
)
def test_promote_requires_quorum_of_started_members(kinds: str, allowed: bool) -> None:
    assert reconfig_checks.has_started_quorum_after_promote(make_members(kinds)) is allowed


@pytest.mark.parametrize(
    ("kinds", "connected", "can_add", "can_remove"),
    [
        ("S", {1}, True, False),
        ("S", set(), True, False),
        ("SS", {1, 2}, True, True),
        ("SS", {1}, False, False),
        ("SSS", {1, 2, 3}, True, True),
        ("SSS", {1, 2}, False, False),
        ("SSSS", {1, 2, 3}, True, True),
        ("SSSSS", {1, 2, 3}, False, False),
        ("SSSSS", {1, 2, 3, 4}, True, True),
        ("SSL", {1, 3}, False, False),
        ("SSL", {1, 2}, True, True),
    ],
)
def test_add_and_remove_require_enough_connected_members(
    kinds: str, connected: set[int], can_add: bool, can_remove: bool
) -> None:
    assert (
        reconfig_checks.has_connected_quorum_after_add(make_members(kinds), connected.__contains__)
        is can_add
    )
    assert (
        reconfig_checks.has_connected_quorum_after_remove(
            make_members(kinds), connected.__contains__
        )
        is can_remove
    )
