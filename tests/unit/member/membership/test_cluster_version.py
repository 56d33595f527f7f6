"""Tests for deriving the cluster version from the members' versions."""

from __future__ import annotations

import pytest

from kvorum._member.membership.cluster_version import (
    InvalidDowngradeError,
    Version,
    decide_cluster_version,
    parse_version,
)


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("3.5.1", (3, 5)),
        ("3.7.0-rc.0", (3, 7)),
        ("3.7.0+git", (3, 7)),
        ("3.10.0", (3, 10)),
        ("3.5", None),
        ("v3.5.0", None),
        ("3.5.0 ", None),
        ("\u0663.5.0", None),
        ("not_decided", None),
        ("unknown", None),
        ("", None),
        ("9999999999.0.0", None),
    ],
)
def test_parse_version_returns_major_and_minor(text: str, version: tuple[int, int] | None) -> None:
    assert parse_version(text) == version


def to_version(text: str) -> Version | None:
    return parse_version(text + ".0") if text else None


@pytest.mark.parametrize(
    ("current", "servers", "target", "expected"),
    [
        ("", ["3.7", "3.7"], "", "3.7"),
        ("", ["3.7", "3.5"], "", "3.5"),
        ("", ["3.7", ""], "", "3.0"),
        ("", ["3.7"], "", "3.7"),
        ("3.0", ["3.7", ""], "", ""),
        ("3.0", ["3.7", "3.6"], "", "3.6"),
        ("3.5", ["3.7", "3.5"], "", ""),
        ("3.5", ["3.7", "3.7"], "", "3.7"),
        ("3.7", ["3.7", "3.5"], "", ""),
        ("3.7", ["4.0", "4.0"], "", ""),
        ("3.7", ["3.7", "3.7"], "3.6", "3.6"),
        ("3.6", ["3.7", "3.7"], "3.6", ""),
        ("3.6", ["3.7", "3.6"], "3.6", ""),
        ("3.7", ["3.7", ""], "3.6", ""),
        ("3.6", ["3.7", "3.7"], "", "3.7"),
    ],
)
def test_cluster_version_follows_lowest_member_or_downgrade_target(
    current: str, servers: list[str], target: str, expected: str
) -> None:
    assert decide_cluster_version(
        to_version(current), [to_version(server) for server in servers], to_version(target)
    ) == to_version(expected)


@pytest.mark.parametrize(
    ("current", "lowest", "target"), [("3.7", "3.7", "3.5"), ("3.7", "3.6", "3.6")]
)
def test_invalid_downgrade_target_is_rejected(current: str, lowest: str, target: str) -> None:
    with pytest.raises(InvalidDowngradeError):
        decide_cluster_version(
            to_version(current), [to_version("3.7"), to_version(lowest)], to_version(target)
        )
