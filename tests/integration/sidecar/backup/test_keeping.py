"""Which backups are deleted."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from kvorum.sidecar.backup.contents import contents_of
from kvorum.sidecar.backup.keeping import read_rules, superfluous
from kvorum.sidecar.backup.listing import Listing
from kvorum.sidecar.backup.names import Backup, BackupKind, new_timeline
from kvorum.sidecar.backup.timelines import chain_to, timelines, twins

DAY = 86400
NOW = int(datetime(2026, 12, 20, 10, tzinfo=UTC).timestamp())


def history(days: int, ended: int = 0) -> list[Backup]:
    """A full backup each day at noon, and changes every six hours; a revision each second."""
    begun = NOW - days * DAY
    line = new_timeline(begun)
    found = []
    for time in range(begun, NOW - ended * DAY, DAY // 4):
        if (time - begun) % DAY == 0:
            found.append(Backup(1, line, BackupKind.FULL, time, time).named())
        found.append(
            Backup(1, line, BackupKind.CHANGES, time, time, max(begun, time - DAY // 4)).named()
        )
    return found


def kept(backups: list[Backup], text: str) -> list[Backup]:
    rules = read_rules(text)
    assert rules is not None
    gone = superfluous(timelines(backups), rules, NOW)
    return [backup for backup in backups if backup not in gone]


def test_everything_for_two_days_and_then_one_of_each_day() -> None:
    left = kept(history(400), "2d,30daily,12monthly")
    fulls = [one for one in left if one.kind is BackupKind.FULL]
    assert len(fulls) == 30 + 11  # the first of this month is one of the last 30
    [line] = timelines(left)
    for revision in range(NOW - 2 * DAY, line.last, 3600):
        assert chain_to(line, revision).last >= revision


def test_only_the_last_days_are_told_to_have_every_moment() -> None:
    listing = Listing()
    listing.signed = kept(history(400), "2d,30daily,12monthly")
    [line] = contents_of(listing, NOW)
    assert NOW - 4 * DAY < line.begun / 1000 <= NOW - 2 * DAY
    assert len([full for full in line.fulls if full.time < line.begun]) > 30


def test_the_last_backups_stay_whatever_their_age() -> None:
    left = kept(history(400, ended=100), "2d")
    assert [one.kind for one in left].count(BackupKind.FULL) == 1
    [line] = timelines(left)
    assert chain_to(line, line.last).last == max(one.last for one in left)


def test_two_clusters_with_one_id_are_told_and_lose_nothing() -> None:
    ours, theirs = history(9), history(9)
    assert twins(timelines(ours)) == ""
    assert "two clusters with the id 1 wrote to this archive" in twins(timelines(ours + theirs))
    assert twins(timelines(ours + theirs), since=NOW) == ""
    left = kept(ours + theirs, "2d,30daily")
    assert len(left) == 2 * len(kept(ours, "2d,30daily"))


def test_nothing_is_deleted_without_a_rule() -> None:
    assert read_rules("") is None
    with pytest.raises(ValueError, match="invalid rule"):
        read_rules("2d,3hourly")


def test_backups_dated_in_the_future_neither_count_nor_go() -> None:
    """Else a few objects with such names would take the place of all real backups."""
    ours, line = history(400), new_timeline(NOW)
    ahead = [
        Backup(1, name, BackupKind.FULL, day, NOW + day * DAY).named()
        for day in range(1, 500)
        for name in (line, ours[0].timeline)
    ]
    assert kept(ours + ahead, "2d,30daily,12monthly") == [
        *kept(ours, "2d,30daily,12monthly"),
        *ahead,
    ]
