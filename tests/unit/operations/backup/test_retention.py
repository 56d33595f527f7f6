"""Tests for the retention policy, which decides which backups are deleted."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from kvorum._operations.backup.archive_summary import summarize_timelines
from kvorum._operations.backup.listing import BackupListing
from kvorum._operations.backup.object_names import (
    BackupObject,
    BackupObjectKind,
    generate_timeline_name,
)
from kvorum._operations.backup.retention import find_expired_backups, parse_retention_policy
from kvorum._operations.backup.timelines import (
    find_restore_chain,
    group_into_timelines,
)

DAY_SECONDS = 86400
NOW = int(datetime(2026, 12, 20, 10, tzinfo=UTC).timestamp())


def make_backups(
    days: int, ended_days_ago: int = 0, *, is_idle: bool = False
) -> list[BackupObject]:
    """Return one full backup per day and one incremental backup every six hours.

    The simulated cluster writes one revision per second, unless it is idle.
    """
    start_time = NOW - days * DAY_SECONDS
    timeline = generate_timeline_name(start_time)
    backups = []
    for time in range(start_time, NOW - ended_days_ago * DAY_SECONDS, DAY_SECONDS // 4):
        if (time - start_time) % DAY_SECONDS == 0:
            backups.append(
                BackupObject(1, timeline, BackupObjectKind.FULL, time, time).with_new_name()
            )
        backups.append(
            BackupObject(
                1,
                timeline,
                BackupObjectKind.CHANGES,
                time,
                time,
                max(start_time, time - DAY_SECONDS // 4),
            ).with_new_name()
        )
    if is_idle:
        return [one._replace(after=1, last=1, sequence=one.time) for one in backups]
    return backups


def apply_retention(backups: list[BackupObject], policy: str, key: str = "") -> list[BackupObject]:
    rules = parse_retention_policy(policy)
    assert rules is not None
    expired = find_expired_backups(group_into_timelines(backups), rules, NOW, key)
    return [backup for backup in backups if backup not in expired]


def test_policy_keeps_all_recent_then_daily_and_monthly_backups() -> None:
    retained = apply_retention(make_backups(400), "2d,30daily,12monthly")
    full_backups = [backup for backup in retained if backup.kind is BackupObjectKind.FULL]
    # The monthly backup for the current month is also one of the 30 daily backups.
    assert len(full_backups) == 30 + 11
    [timeline] = group_into_timelines(retained)
    for revision in range(NOW - 2 * DAY_SECONDS, timeline.last_revision, 3600):
        assert find_restore_chain(timeline, revision).last_revision >= revision


def test_summary_lists_only_recent_days_as_continuous() -> None:
    listing = BackupListing(1, (), set())
    listing.trusted = apply_retention(make_backups(400), "2d,30daily,12monthly")
    [timeline] = summarize_timelines(listing, NOW)
    assert NOW - 4 * DAY_SECONDS < timeline.begun / 1000 <= NOW - 2 * DAY_SECONDS
    assert len([full for full in timeline.fulls if full.time < timeline.begun]) > 30


def test_newest_backups_are_kept_regardless_of_age() -> None:
    retained = apply_retention(make_backups(400, ended_days_ago=100), "2d")
    assert [backup.kind for backup in retained].count(BackupObjectKind.FULL) == 1
    [timeline] = group_into_timelines(retained)
    assert find_restore_chain(timeline, timeline.last_revision).last_revision == max(
        backup.last for backup in retained
    )


def test_backups_of_idle_cluster_expire() -> None:
    assert len(apply_retention(make_backups(400, is_idle=True), "2d")) == 2 + 8


def test_periods_count_once_for_a_line_of_history() -> None:
    backups = [
        BackupObject(hour, generate_timeline_name(time), BackupObjectKind.FULL, time, time)
        for hour in range(1, 24 * 40, 6)
        for time in [NOW - hour * 3600]
    ]
    retained = apply_retention(backups, "1h,30daily")
    assert len(retained) == 30 + 1  # and the newest one


def test_backups_with_an_earlier_key_cannot_displace_others() -> None:
    current = [one._replace(signer="new") for one in make_backups(60)]
    forged = [
        one._replace(signer="leaked", time=one.time - 60, last=one.last + 9, name=f"{one.name}2")
        for one in current
    ]
    retained = apply_retention(current + forged, "2d,30daily", "new")
    assert set(retained) >= set(apply_retention(current, "2d,30daily", "new"))


def test_empty_policy_disables_retention_and_invalid_policy_is_rejected() -> None:
    assert parse_retention_policy("") is None
    with pytest.raises(ValueError, match="invalid rule"):
        parse_retention_policy("2d,3hourly")


def test_future_dated_backups_are_neither_counted_nor_deleted() -> None:
    """If backups dated in the future counted toward the retention limits, a few of them could cause
    all real backups to be deleted."""
    backups, timeline = make_backups(400), generate_timeline_name(NOW)
    future_backups = [
        BackupObject(1, name, BackupObjectKind.FULL, day, NOW + day * DAY_SECONDS).with_new_name()
        for day in range(1, 500)
        for name in (timeline, backups[0].timeline)
    ]
    assert apply_retention(backups + future_backups, "2d,30daily,12monthly") == [
        *apply_retention(backups, "2d,30daily,12monthly"),
        *future_backups,
    ]
