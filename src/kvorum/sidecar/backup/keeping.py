"""Decide which backups to keep, by rules such as ``2d,30daily,12monthly``."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import Final, NamedTuple

from kvorum.sidecar.backup.names import Backup
from kvorum.sidecar.backup.timelines import Timeline, present

DAY: Final = 86400
_ALL: Final = re.compile(r"(\d{1,6})([hdw])", re.ASCII)
_SOME: Final = re.compile(r"(\d{1,6})(daily|weekly|monthly)", re.ASCII)
_SECONDS: Final = {"h": 3600, "d": DAY, "w": 7 * DAY}
# Weeks use %G, the ISO year. With %Y, the week around New Year would count twice.
_PERIODS: Final = {"daily": "%Y%m%d", "weekly": "%G%V", "monthly": "%Y%m"}


class KeepRules(NamedTuple):
    """Everything from the last ``whole`` seconds is kept. From before that, ``some`` gives the
    number of days, weeks or months to keep the first full backup of."""

    whole: int
    some: tuple[tuple[int, str], ...]


def read_rules(text: str) -> KeepRules | None:
    """Parse ``--backup-keep``. Return None for an empty text, which means that nothing is ever
    deleted. Raises ValueError with a message for people."""
    if not text:
        return None
    whole, some = 0, list[tuple[int, str]]()
    for part in text.replace(" ", "").split(","):
        if match := _ALL.fullmatch(part):
            whole = max(whole, int(match[1]) * _SECONDS[match[2]])
        elif match := _SOME.fullmatch(part):
            some.append((int(match[1]), _PERIODS[match[2]]))
        else:
            raise ValueError(
                f'invalid rule "{part}": expected something like 12h, 2d, 30daily, 8weekly or'
                " 12monthly"
            )
    if not whole:
        raise ValueError("specify how long to keep everything, such as 2d")
    return KeepRules(whole, tuple(some))


def superfluous(found: Sequence[Timeline], rules: KeepRules, now: float) -> list[Backup]:
    """Return the backups that the rules do not keep, oldest first. Backups dated in the future are
    ignored: they are not deleted, and do not count."""
    found = present(found, now)
    border = now - rules.whole
    # A damaged backup must not displace an intact one, so the rules also apply without them.
    intact = [timeline.without(timeline.damaged) for timeline in found]
    kept = {*_first_of_each(found, rules), *_first_of_each(intact, rules)}
    for timeline, usable in zip(found, intact, strict=True):
        # If backups stopped long ago, the last ones are more valuable than ever.
        if timeline.ended > border or timeline is found[-1]:
            kept.update(_whole(timeline, border), _whole(usable, border))
    oldest = min((one.time for one in kept), default=border)
    gone = [one for timeline in found for one in timeline.all if one not in kept]
    gone += [one for timeline in found for one in timeline.tests if one.time < oldest]
    # A note has the time of its object. It is deleted after that object, because sorting is stable.
    times = {one.time for one in gone} - {one.time for one in kept}
    gone += [one for timeline in found for one in timeline.notes if one.time in times]
    return sorted(gone, key=lambda one: one.time)


def _whole(timeline: Timeline, border: float) -> Iterator[Backup]:
    """Return what is needed to restore any time after ``border``: the last full backup before it,
    and everything since."""
    before = [one for one in timeline.fulls if one.time <= border]
    first = before[-1].last if before else 0
    return (one for one in timeline.all if one.last >= first)


def _first_of_each(found: Sequence[Timeline], rules: KeepRules) -> Iterator[Backup]:
    """Return the first full backup of each of the last days, weeks or months that have one.
    Timelines are treated separately, because they may belong to different clusters."""
    fulls = sorted((one for line in found for one in line.fulls), key=lambda one: one.time)
    for count, period in rules.some:
        firsts: defaultdict[str, dict[str, Backup]] = defaultdict(dict)
        for one in fulls:
            name = f"{datetime.fromtimestamp(one.time, UTC):{period}}"
            firsts[name].setdefault(one.timeline, one)
        # With a count of 0, the slice would return all of them.
        for some in list(firsts.values())[-count:] if count else ():
            yield from some.values()
