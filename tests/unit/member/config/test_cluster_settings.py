"""How the cluster's settings are parsed, and which of several stored values applies."""

from __future__ import annotations

import pytest

from kvorum._member.config.cluster_settings import (
    LOG_LEVEL,
    QUOTA,
    RETENTION,
    StoredSetting,
    check_value,
    find_overrides,
    get_values,
    parse_quota,
)


def get_quota(*stored: tuple[int, str]) -> str | None:
    return get_values(StoredSetting(QUOTA, *pair).role for pair in stored).get(QUOTA)


@pytest.mark.parametrize(
    ("text", "size"), [("2097152", 2 << 20), ("1.5GiB", 3 << 29), ("500 MB", 500_000_000)]
)
def test_quota_has_units(text: str, size: int) -> None:
    assert parse_quota(text) == size


@pytest.mark.parametrize(
    ("name", "value"),
    [(QUOTA, "8"), (QUOTA, "-1"), (RETENTION, "5ms"), (LOG_LEVEL, "loud"), ("name", "x")],
)
def test_invalid_values_are_rejected(name: str, value: str) -> None:
    with pytest.raises(ValueError, match="expected"):
        check_value(name, value)


def test_highest_version_applies() -> None:
    assert get_quota((9, "1GiB"), (10, "2GiB")) == "2GiB"
    assert get_quota((9, "1GiB"), (10, "")) is None


def test_initial_quota_fits_smallest_disk() -> None:
    assert get_quota((0, "1GiB"), (0, "900MiB"), (0, "8GiB")) == "900MiB"


def test_invalid_role_from_etcd_member_is_ignored() -> None:
    assert get_quota((1, "1GiB"), (2, "4")) == "1GiB"


def test_compaction_mode_overrides_retention() -> None:
    assert find_overrides({"name", "auto-compaction-mode"}) == {RETENTION}
